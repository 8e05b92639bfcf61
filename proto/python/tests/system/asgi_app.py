"""A FastAPI application that creates its client before the event loop starts."""

import contextlib
import os
import threading

from fastapi import FastAPI

import kvd

db = kvd.AsyncClient(os.environ["TEST_SEED"], "locks", timeout=60)


@contextlib.asynccontextmanager
async def lifespan(_app):
    async with db:
        await db.discover()
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/{user}")
async def visit(user: str):
    async with db.lock(f"lock-{user}", ttl=600):
        await db.update(user, lambda values: b"".join([*values, user.encode()]))
        return {"visit": await db.incr("visits"), "threads": threading.active_count()}
