"""A bank for a prefork server.

    gunicorn --preload --workers 2 --max-requests 1000 --config python:bank_wsgi bank_wsgi:app
    curl -X POST '127.0.0.1:8000/?from=ada&to=grace&amount=5'

The workers of all servers elect an auditor, which keeps recording the sum of the balances.
"""

import atexit
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

import flotilla

logging.basicConfig()
db = flotilla.Client()  # $FLOTILLA_API_ENDPOINTS


@db.transactional
def credit(tx: flotilla.Transaction, account: str, amount: int) -> None:
    key = f"account/{account}"
    tx.put(key, str(int(tx.get(key) or 0) + amount))


@db.transactional
def transfer(tx: flotilla.Transaction, source: str, target: str, amount: int) -> None:
    credit(tx, source, -amount)
    credit(tx, target, amount)


@db.transactional
def audit(tx: flotilla.Transaction, leadership: flotilla.Leadership) -> None:
    leadership.check(tx)
    total = sum(int(row.value) for row in tx.no_conflict.scan("account/"))
    tx.put("audit", f"{leadership.term} {total}")


def keep_auditing() -> None:
    cleanup = contextlib.ExitStack()
    atexit.register(cleanup.close)  # or the next auditor would wait for the TTL
    while True:
        try:
            with cleanup:
                session = cleanup.enter_context(db.session(ttl=5))
                leadership = db.election("auditor").campaign(str(os.getpid()), session=session)
                while True:  # until check finds that another process leads
                    audit(leadership)
                    time.sleep(0.1)
        except flotilla.Error as error:
            logging.warning("campaigning again: %s", error)
            time.sleep(1)


def post_fork(_server: object, _worker: object) -> None:
    """Gunicorn calls this in each new worker."""
    threading.Thread(target=keep_auditing, daemon=True).start()


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    query = dict(parse_qsl(environ["QUERY_STRING"]))
    try:
        arguments = query["from"], query["to"], int(query["amount"])
    except (KeyError, ValueError):
        start_response("400 Bad Request", [])
        return [b"give from, to and amount\n"]
    transfer(*arguments)
    start_response("200 OK", [])
    return []
