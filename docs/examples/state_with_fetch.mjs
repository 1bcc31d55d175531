// Dapr's state API with the built-in fetch (Node.js 26 or later, or a browser): save, get, delete, compare-and-swap and
// create-if-absent. Start a cluster with `kvnode up`, then run `node state_with_fetch.mjs`.
import assert from "node:assert/strict";

const state = (process.env.DAPR_HTTP_ENDPOINT ?? "http://127.0.0.1:3500") + "/v1.0/state/statestore";
const [writers, rounds] = [4, 5];

// `fetch` does not throw for an error's status. Only 409, an ETag mismatch, is an ordinary answer.
async function request(url, options) {
  const response = await fetch(url, options);
  if (!response.ok && response.status !== 409) throw new Error(`${response.status}: ${await response.text()}`);
  return response;
}

const save = (item) =>
  request(state, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify([item]) });
const get = (key) => request(`${state}/${encodeURIComponent(key)}`);
const remove = (key) => request(`${state}/${encodeURIComponent(key)}`, { method: "DELETE" });

async function saveGetDelete() {
  await save({ key: "order-5", value: { item: "tea", cents: 1250 } });
  const found = await get("order-5");
  console.log("order-5 is", await found.json(), "with the ETag", found.headers.get("etag"));
  await remove("order-5");
  const gone = await get("order-5");
  console.log("after the delete the status is", gone.status); // 204: the key does not exist
  assert.equal(gone.status, 204);
}

// Increment a shared counter with compare-and-swap: write with the ETag that was read, and retry on a mismatch.
async function addOne(key) {
  for (;;) {
    const read = await get(key);
    const exists = read.status === 200;
    const count = exists ? await read.json() : 0;
    const etag = exists ? { etag: read.headers.get("etag") } : {}; // with no ETag, first-write creates
    const written = await save({ key, value: count + 1, options: { concurrency: "first-write" }, ...etag });
    if (written.ok) return;
    await new Promise((resolve) => setTimeout(resolve, Math.random() * 20));
  }
}

async function concurrentWriters() {
  await remove("clicks");
  const writer = async () => {
    for (let round = 0; round < rounds; round++) await addOne("clicks");
  };
  await Promise.all(Array.from({ length: writers }, writer));
  const clicks = await (await get("clicks")).json();
  console.log(`${writers} writers added ${rounds} each: clicks is ${clicks}`);
  assert.equal(clicks, writers * rounds);
}

async function createIfAbsent() {
  await remove("chair");
  const create = (value) => save({ key: "chair", value, options: { concurrency: "first-write" } });
  const responses = await Promise.all([create("ada"), create("bob")]);
  const statuses = responses.map((response) => response.status).sort();
  console.log("of two concurrent creates, one returned", statuses[0], "and the other", statuses[1]);
  assert.deepEqual(statuses, [204, 409]);
}

await saveGetDelete();
await concurrentWriters();
await createIfAbsent();
