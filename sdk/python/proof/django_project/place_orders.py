"""Usage: place_orders.py COUNT. Commits that many orders, and rolls back one more."""

import sys

import django
from django.db import transaction


def place_orders(count: int) -> None:
    # Models can be imported only after `django.setup`.
    from shop.jobs import enqueue_charge
    from shop.models import Order

    for number in range(count + 1):
        with transaction.atomic():
            enqueue_charge(Order.objects.create())
            transaction.set_rollback(number == count)


if __name__ == "__main__":
    django.setup()
    place_orders(int(sys.argv[1]))
