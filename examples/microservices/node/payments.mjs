// Step 2: charge the customer. A complete taskd service in Node.js, without dependencies.
//
// It registers at startup, and drains on SIGTERM or SIGINT.

import { randomBytes, timingSafeEqual } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";

const SOCKET = process.env.TASKD_SOCKET || "/run/taskd/taskd.sock";
const REGISTRATION = "/v1/node/services/payments";
const CREDENTIALS = `taskd:${randomBytes(16).toString("hex")}`;

class InvalidParams extends Error {}

function execute(params, { idempotencyKey, upstream: [price] }) {
  if (typeof params?.customer !== "string") {
    throw new InvalidParams("customer must be a string");
  }
  // A task can run twice. This key is the same each time, so pass it on to the payment provider.
  return { customer: params.customer, cents: price.cents, payment: idempotencyKey };
}

async function taskd(method, path, body) {
  const request = http.request({ socketPath: SOCKET, method, path });
  request.end(JSON.stringify(body));
  const [response] = await once(request, "response");
  const value = await json(response);
  if (response.statusCode !== 200) {
    throw new Error(`${method} ${path.split("?")[0]}: ${value.error.message}`);
  }
  return value;
}

async function upstreamResult(id) {
  const task = await taskd("GET", `/v1/tasks/${id}/result`);
  if (task.state !== "succeeded") {
    throw new Error(`the upstream task ${id} is ${task.state}`);
  }
  return task.result;
}

function isAuthorized(request) {
  const expected = Buffer.from(`Basic ${btoa(CREDENTIALS)}`);
  const given = Buffer.from(request.headers.authorization ?? "");
  return given.length === expected.length && timingSafeEqual(given, expected);
}

async function call(request) {
  if (!isAuthorized(request)) {
    return [401, { error: { type: "Unauthorized", message: "wrong or missing password" } }];
  }
  try {
    const upstreamIds = request.headers["x-taskd-after"]?.split(",") ?? [];
    const upstream = await Promise.all(upstreamIds.map(upstreamResult));
    const idempotencyKey = request.headers["idempotency-key"];
    return [200, await execute(await json(request), { idempotencyKey, upstream })];
  } catch (error) {
    const details = { type: error.constructor.name, message: error.message, traceback: error.stack };
    return [error instanceof InvalidParams ? 422 : 500, { error: details }];
  }
}

const server = http.createServer(async (request, response) => {
  const [status, body] = await call(request);
  response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body));
});
await once(server.listen(0, "127.0.0.1"), "listening");

const url = `http://${CREDENTIALS}@127.0.0.1:${server.address().port}/`;
await taskd("PUT", REGISTRATION, { url, types: ["orders.charge"], max_concurrent: 16, retries: 3 });
console.log("registered payments: orders.charge");

await Promise.race([once(process, "SIGTERM"), once(process, "SIGINT")]);
await taskd("DELETE", `${REGISTRATION}?wait=15m&url=${encodeURIComponent(url)}`);
server.close();
