<?php

declare(strict_types=1);

namespace Pricing;

use Taskd\Exception\InvalidParamsException;
use Taskd\TaskInterface;

/**
 * Step 1: add up an order such as {"items": {"coffee": 2}}.
 */
final class Price implements TaskInterface
{
    private const CENTS = ['coffee' => 350, 'tea' => 300, 'cake' => 425];

    /**
     * @return array{cents: int}
     */
    public function execute(array $params): array
    {
        $items = $params['items'] ?? null;
        if (!is_array($items) || !$items) {
            throw new InvalidParamsException('items must map products to quantities');
        }
        $cents = 0;
        foreach ($items as $product => $quantity) {
            if (!isset(self::CENTS[$product]) || !is_int($quantity) || $quantity < 1 || $quantity > 1000) {
                throw new InvalidParamsException("$product is unknown, or its quantity is not from 1 to 1000");
            }
            $cents += self::CENTS[$product] * $quantity;
        }
        return ['cents' => $cents];
    }
}
