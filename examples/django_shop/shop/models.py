from django.db import models


class Order(models.Model):
    email = models.EmailField()
    item = models.CharField(max_length=100)
    is_confirmed = models.BooleanField(default=False)
