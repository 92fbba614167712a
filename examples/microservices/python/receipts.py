"""Step 3: write the receipt for a payment."""

from typing import Any

from service import InvalidParams, serve


def execute(params: dict[str, Any], upstream: list[Any], _idempotency_key: str) -> str:
    if "order" not in params:
        raise InvalidParams("order is missing")
    (payment,) = upstream
    return f"Order {params['order']}: {payment['customer']} paid {payment['cents'] / 100:.2f} EUR"


if __name__ == "__main__":
    serve("receipts", {"orders.receipt": execute}, max_concurrent=4)
