"""An order service on FastAPI. With `weft dev` running, start it with `uvicorn app:app`."""

import asyncio
import logging
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

import weft


class Order(BaseModel):
    customer: str
    item: str


ORDERS = weft.JsonSerializer(Order.model_validate, Order.model_dump)


async def bill(order: Order, delivery: weft.Delivery) -> None:
    print(f"billed {order.customer!r} for {order.item!r}", flush=True)


async def run_billing(consumer: weft.Consumer) -> None:
    try:
        await consumer.run(weft.typed_handler(ORDERS, bill))
    except weft.WeftError:
        # The SDK retries what it can. After any other error, such as a deleted topic, exit for a restart.
        logging.getLogger(__name__).exception("billing has stopped")
        signal.raise_signal(signal.SIGTERM)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # Each worker connects here, on its own event loop. If that fails, the worker does not start.
    async with weft.connect() as client:
        await client.create_topic("orders", exist_ok=True)
        billing = asyncio.create_task(run_billing(client.consume("orders", group="billing", concurrency=8)))
        app.state.weft = client
        # On SIGTERM, uvicorn finishes its requests first. Leaving the block then finishes the handlers.
        yield
    await billing


app = FastAPI(lifespan=lifespan)


@app.exception_handler(weft.WeftError)
async def report_unavailable(request: Request, error: weft.WeftError) -> JSONResponse:
    return JSONResponse({"error": error.code}, 503)


@app.get("/ready")
async def ready() -> JSONResponse:
    state = app.state.weft.state
    return JSONResponse({"weft": state}, 200 if state == "connected" else 503)


@app.post("/orders", status_code=202)
async def place(order: Order) -> dict[str, int | None]:
    client: weft.Client = app.state.weft
    receipt = await client.publish("orders", weft.Event.encode(ORDERS, order), key=order.customer, timeout=5)
    return {"partition": receipt.partition, "offset": receipt.offset}
