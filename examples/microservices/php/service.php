<?php

declare(strict_types=1);

require __DIR__ . '/vendor/autoload.php';

return new Taskd\Service(
    name: 'pricing',
    url: (string) getenv('PRICING_URL'),
    password: (string) getenv('PRICING_PASSWORD'),
    tasks: ['orders.price' => Pricing\Price::class],
    maxConcurrent: 1, // PHP's development server handles one request at a time.
    retries: 3,
);
