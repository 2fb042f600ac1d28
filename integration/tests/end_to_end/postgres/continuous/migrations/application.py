"""A Django site with the contributed applications. libpq's environment variables select the database.

usage: application.py install | migrate [COUNT] | serve STOP_FILE
"""

import os
import sys
import time

import django
from django.conf import settings

APPS = ["contenttypes", "auth", "sessions", "admin", "sites", "flatpages", "redirects"]
settings.configure(
    SECRET_KEY="test",
    USE_TZ=True,
    SITE_ID=1,
    INSTALLED_APPS=[f"django.contrib.{name}" for name in APPS],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}},
)
django.setup()

from django.contrib.auth.models import Group, User  # noqa: E402
from django.contrib.sessions.backends.db import SessionStore  # noqa: E402
from django.db import connection  # noqa: E402
from django.db.migrations.executor import MigrationExecutor  # noqa: E402
from django.utils import timezone  # noqa: E402


def install():
    """Creates the oldest schema with which the site can serve requests."""
    MigrationExecutor(connection).migrate([(name, "0001_initial") for name in APPS[:3]])


def migrate(count="999"):
    """Applies the next migrations, slowly enough that copies start between them."""

    def report(action, migration=None, fake=False):
        if action == "apply_success":
            print(migration, flush=True)
            time.sleep(0.2)

    executor = MigrationExecutor(connection, report)
    targets = executor.loader.graph.leaf_nodes()
    executor.migrate(targets, executor.migration_plan(targets)[: int(count)])


def serve(stop_file):
    """Registers users and logs them in. A statement that fails ends the program."""
    requests, slowest = 0, 0
    while not os.path.exists(stop_file):
        started = time.monotonic()
        user = User.objects.create(username=f"user{requests}", last_login=timezone.now())
        User.objects.filter(pk=user.pk // 2).update(last_login=timezone.now())
        Group.objects.get_or_create(name=f"group{requests % 7}")
        session = SessionStore()
        session["user"] = user.pk
        session.save()
        if requests % 2:
            session.delete()
        requests += 1
        print(requests, flush=True)
        slowest = max(slowest, time.monotonic() - started)
        time.sleep(0.05)
    print(f"requests; the slowest took {slowest:.2f} s")


{"install": install, "migrate": migrate, "serve": serve}[sys.argv[1]](*sys.argv[2:])
