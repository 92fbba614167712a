import logging

from django.core.mail import send_mail

from shop.models import Order
from taskd import task

log = logging.getLogger(__name__)


@task(retry_on=(OSError,), backoff="10s", timeout="1m", queue="mail")
def confirm(order_id: int) -> None:
    """Send an order confirmation. A task can run twice, so skip orders that are already confirmed."""
    order = Order.objects.get(pk=order_id)
    if not order.is_confirmed:
        send_mail("Your order", f"Your {order.item} is on its way.", None, [order.email])
        Order.objects.filter(pk=order_id).update(is_confirmed=True)
        log.info("confirmed order %d", order_id)
