from django.db import models


class Order(models.Model):
    status: models.TextField[str, str] = models.TextField(default="new")
