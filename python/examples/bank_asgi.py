"""The bank of bank_wsgi.py with asyncio. Run it with "uvicorn bank_asgi:app"."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import parse_qsl

import flotilla

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

logging.basicConfig()
db = flotilla.AsyncClient()  # $FLOTILLA_API_ENDPOINTS


@db.transactional
async def credit(tx: flotilla.AsyncTransaction, account: str, amount: int) -> None:
    key = f"account/{account}"
    tx.put(key, str(int(await tx.get(key) or 0) + amount))


@db.transactional
async def transfer(tx: flotilla.AsyncTransaction, source: str, target: str, amount: int) -> None:
    await credit(tx, source, -amount)
    await credit(tx, target, amount)


@db.transactional
async def audit(tx: flotilla.AsyncTransaction, leadership: flotilla.AsyncLeadership) -> None:
    await leadership.check(tx)
    total = sum([int(row.value) async for row in tx.no_conflict.scan("account/")])
    tx.put("audit", f"{leadership.term} {total}")


async def keep_auditing() -> None:
    while True:
        try:
            async with db.election("auditor").campaign(str(os.getpid()), ttl=5) as leadership:
                while True:  # until check finds that another process leads
                    await audit(leadership)
                    await asyncio.sleep(0.1)
        except flotilla.Error as error:
            logging.warning("campaigning again: %s", error)
            await asyncio.sleep(1)


async def lifespan(receive: Receive, send: Send) -> None:
    await receive()
    async with db:
        auditor = asyncio.create_task(keep_auditing())
        await send({"type": "lifespan.startup.complete"})
        await receive()
        auditor.cancel()
        await asyncio.wait([auditor])
    await send({"type": "lifespan.shutdown.complete"})


async def app(scope: Message, receive: Receive, send: Send) -> None:
    if scope["type"] == "lifespan":
        return await lifespan(receive, send)
    query, status, body = dict(parse_qsl(scope["query_string"].decode())), 200, b""
    try:
        arguments = query["from"], query["to"], int(query["amount"])
    except (KeyError, ValueError):
        status, body = 400, b"give from, to and amount\n"
    else:
        await transfer(*arguments)
    await send({"type": "http.response.start", "status": status})
    await send({"type": "http.response.body", "body": body})
