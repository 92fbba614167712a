from django.core import mail
from django.test import TestCase

from taskd.testing import recorded_tasks


class OrderTests(TestCase):
    def order(self, item):
        with self.captureOnCommitCallbacks(execute=True):
            return self.client.post("/orders", {"email": "ann@example.org", "item": item})

    def test_an_order_is_confirmed(self):
        with recorded_tasks() as tasks:
            number = self.order("tea").json()["order"]
            assert [task.params for task in tasks.submitted] == [{"order_id": number}]
            tasks.run()
        assert [message.to for message in mail.outbox] == [["ann@example.org"]]

    def test_an_order_that_is_rolled_back_submits_nothing(self):
        with recorded_tasks() as tasks:
            assert self.order("gold").status_code == 409
        assert tasks.submitted == []
