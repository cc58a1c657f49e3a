"""The project to which the tests add the Django recipe of the guide to background jobs."""

INSTALLED_APPS: list[str] = ["shop"]
DEFAULT_AUTO_FIELD: str = "django.db.models.BigAutoField"
# Persistent connections are the harder case: by default, `close_old_connections` closes even a working one.
DATABASES: dict[str, dict[str, object]] = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None}
}
