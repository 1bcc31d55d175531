// Dapr's JavaScript SDK (`npm install @dapr/dapr`) without a sidecar, over HTTP and over gRPC:
// save, get, delete, compare-and-swap and create-if-absent.
// Start a cluster with `kvnode up`, then run `node state_with_dapr_sdk.mjs`.
import assert from "node:assert/strict";
import dapr from "@dapr/dapr";

const { CommunicationProtocolEnum, DaprClient, StateConcurrencyEnum, StateConsistencyEnum } = dapr;
const store = "statestore";
const [writers, rounds] = [3, 4];
const lastWrite = { consistency: StateConsistencyEnum.CONSISTENCY_STRONG };
const firstWrite = { ...lastWrite, concurrency: StateConcurrencyEnum.CONCURRENCY_FIRST_WRITE };

// Over HTTP, `save` returns its error instead of throwing, and the SDK logs it, even for an ordinary ETag mismatch.
// Over gRPC, it throws.
async function save(client, item) {
  try {
    const { error } = (await client.state.save(store, [item])) ?? {};
    return error;
  } catch (error) {
    return error;
  }
}

// So does `delete`.
async function remove(client, key) {
  const { error } = (await client.state.delete(store, key, { ...lastWrite })) ?? {};
  if (error) throw error;
}

// `get` does not return the ETag, but `getBulk` does. It succeeds even if an item has an error. Such an item has
// no ETag, so a first-write save of an existing key is refused, and the caller reads again.
async function read(client, key) {
  const [item] = await client.state.getBulk(store, [key], { parallelism: 1, metadata: { consistency: "strong" } });
  return item;
}

async function saveGetDelete(client, name) {
  const key = `order-${name}`;
  assert.equal(await save(client, { key, value: { item: "tea" }, options: lastWrite }), undefined);
  console.log(`${name}: ${key} is`, await client.state.get(store, key, { consistency: lastWrite.consistency }));
  await remove(client, key);
  const gone = await client.state.get(store, key, { consistency: lastWrite.consistency });
  console.log(`${name}: after the delete it is`, JSON.stringify(gone));
  assert.ok(!gone);
}

// Increment a shared counter with compare-and-swap: write with the ETag that was read, and retry on a mismatch.
async function addOne(client, key) {
  for (;;) {
    const { data, etag } = await read(client, key);
    const error = await save(client, { key, value: Number(data ?? 0) + 1, etag, options: firstWrite });
    if (!error) return;
    if (!/etag mismatch/.test(String(error))) throw error;
    await new Promise((resolve) => setTimeout(resolve, Math.random() * 20));
  }
}

async function concurrentWriters(client, name) {
  const key = `likes-${name}`;
  await remove(client, key);
  const writer = async () => {
    for (let round = 0; round < rounds; round++) await addOne(client, key);
  };
  await Promise.all(Array.from({ length: writers }, writer));
  const likes = Number(await client.state.get(store, key, { consistency: lastWrite.consistency }));
  console.log(`${name}: ${writers} writers added ${rounds} each: likes is ${likes}`);
  assert.equal(likes, writers * rounds);
}

async function createIfAbsent(client, name) {
  const key = `winner-${name}`;
  await remove(client, key);
  assert.equal(await save(client, { key, value: "ada", options: firstWrite }), undefined);
  const error = await save(client, { key, value: "bob", options: firstWrite });
  console.log(`${name}: the second create failed with:`, String(error));
  assert.match(String(error), /etag mismatch/);
}

const protocols = [
  ["HTTP", CommunicationProtocolEnum.HTTP, process.env.DAPR_HTTP_PORT ?? "3500"],
  ["gRPC", CommunicationProtocolEnum.GRPC, process.env.DAPR_GRPC_PORT ?? "50001"],
];
for (const [name, communicationProtocol, daprPort] of protocols) {
  const client = new DaprClient({ daprHost: "127.0.0.1", daprPort, communicationProtocol });
  await saveGetDelete(client, name);
  await concurrentWriters(client, name);
  await createIfAbsent(client, name);
  await client.stop();
}
