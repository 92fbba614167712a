"""A FastAPI application with PostgreSQL and an async task. In this directory, with DATABASE_URL set:

taskd start --role scheduler,worker --handlers shop
uvicorn shop:app
"""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException
from psycopg import AsyncConnection

from taskd import task

IN_STOCK = {"tea", "coffee"}


async def connect():
    return await AsyncConnection.connect(os.environ["DATABASE_URL"])


@task(concurrency=20, retries=3)
async def confirm(order_id: int) -> None:
    async with await connect() as database:
        await database.execute("UPDATE fastapi_orders SET is_confirmed = true WHERE id = %s", [order_id])


@asynccontextmanager
async def lifespan(app):
    async with await connect() as database:
        await database.execute("CREATE TABLE IF NOT EXISTS fastapi_orders (id serial, item text, is_confirmed bool)")
    yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
async def create_order(item: str):
    async with await connect() as database:  # The block commits, or rolls back after an exception.
        added = await database.execute("INSERT INTO fastapi_orders VALUES (DEFAULT, %s, false) RETURNING id", [item])
        (order_id,) = await added.fetchone()
        if item not in IN_STOCK:
            raise HTTPException(409, "out of stock")
    await confirm.asubmit(order_id)
    return {"order": order_id}


@app.get("/orders/{order_id}")
async def show_order(order_id: int):
    async with await connect() as database:
        found = await database.execute("SELECT is_confirmed FROM fastapi_orders WHERE id = %s", [order_id])
        if (row := await found.fetchone()) is None:
            raise HTTPException(404)
    return {"is_confirmed": row[0]}
