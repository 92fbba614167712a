"""A service instance of `make demo`. Usage: demo_service.py pricing|payments|receipts MAX_CONCURRENT"""

import sys
import time
from typing import Any

from microservices.python.service import serve

LATENCY_S = 0.08  # Stands for a database query or a call to another API.


def price(params: dict[str, int], _upstream: list[Any], _idempotency_key: str) -> dict[str, float]:
    """Price an order. The start time lets the demo see the order of the calls."""
    started = time.time()
    time.sleep(LATENCY_S)
    return {"cents": 250 * params["quantity"], "started": started}


def charge(_params: object, upstream: list[Any], idempotency_key: str) -> dict[str, int | str]:
    """Charge the price. A payment provider would recognize a repeated call by its key."""
    time.sleep(LATENCY_S)
    return {"paid_cents": upstream[0]["cents"], "payment": idempotency_key}


def receipt(params: dict[str, int], upstream: list[Any], _idempotency_key: str) -> str:
    """Confirm the payment."""
    time.sleep(LATENCY_S / 4)
    return f"Order {params['order']}: paid {upstream[0]['paid_cents'] / 100:.2f} EUR"


SERVICES = {
    "pricing": {"orders.price": price},
    "payments": {"orders.charge": charge},
    "receipts": {"orders.receipt": receipt},
}

if __name__ == "__main__":
    name, max_concurrent = sys.argv[1:]
    serve(name, SERVICES[name], int(max_concurrent))
