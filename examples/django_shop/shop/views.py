from functools import partial

from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import confirm

IN_STOCK = {"tea", "coffee"}


@require_POST
@transaction.atomic
def create_order(request):
    order = Order.objects.create(email=request.POST["email"], item=request.POST["item"])
    transaction.on_commit(partial(confirm.submit, order.pk))
    if order.item not in IN_STOCK:
        transaction.set_rollback(True)  # Discards both the order and the task.
        return JsonResponse({"error": "out of stock"}, status=409)
    return JsonResponse({"order": order.pk})


def show_order(request, number):
    return JsonResponse({"is_confirmed": get_object_or_404(Order, pk=number).is_confirmed})


urlpatterns = [path("orders", create_order), path("orders/<int:number>", show_order)]
