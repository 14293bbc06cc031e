// Applies a workload and lists its instances with openapi-fetch and the types from openapi-typescript.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import createClient from "openapi-fetch";
import type { paths } from "./palisade.js";

const workload = "from-typescript";
const client = createClient<paths>({
  baseUrl: process.argv[2],
  headers: { Authorization: `Bearer ${readFileSync("token", "utf8").trim()}` },
});

const missing = await client.GET("/api/compute/workloads/{workload}", { params: { path: { workload } } });
assert.equal(missing.error?.code, "NOT_FOUND");

const applied = await client.PUT("/api/compute/workloads/{workload}", {
  params: { path: { workload } },
  body: { name: workload, count: 2, task: { command: ["sleep", "600"] } },
});
assert.equal(applied.error, undefined);

let running: string[] = [];
for (let tries = 0; running.length !== 2; tries++) {
  assert(tries < 600, "the instances did not start");
  await setTimeout(100);
  const { data, error } = await client.GET("/api/compute/instances", { params: { query: { workload } } });
  assert(typeof data === "object", error?.detail);
  running = data.items.filter((instance) => instance.status.pid).map((instance) => instance.name);
}
console.log("typescript:", ...running);
