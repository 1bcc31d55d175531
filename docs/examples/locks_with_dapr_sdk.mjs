// Dapr's JavaScript SDK (`npm install @dapr/dapr`) without a sidecar: locks, and a configuration subscription.
// Start a cluster with `kvnode up`, then run `node locks_with_dapr_sdk.mjs`.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import dapr from "@dapr/dapr";

const { CommunicationProtocolEnum, DaprClient } = dapr;
const store = "statestore";
const connect = (communicationProtocol, daprPort) =>
  new DaprClient({ daprHost: "127.0.0.1", daprPort, communicationProtocol });
const http = connect(CommunicationProtocolEnum.HTTP, process.env.DAPR_HTTP_PORT ?? "3500");
const grpc = connect(CommunicationProtocolEnum.GRPC, process.env.DAPR_GRPC_PORT ?? "50001");

for (const [name, client, rival] of [["HTTP", http, grpc], ["gRPC", grpc, http]]) {
  const owner = randomUUID(); // Use a new owner for each acquisition.
  assert.equal((await client.lock.lock(store, "invoice", owner, 60)).success, true);
  assert.equal((await rival.lock.lock(store, "invoice", "rival", 60)).success, false);
  assert.equal((await rival.lock.unlock(store, "invoice", "rival")).status, 2); // It belongs to another owner.
  const saved = await http.state.save(store, [{ key: "invoice", value: { paid: true } }]); // The lock has its own key.
  assert.ifError(saved.error); // Over HTTP, `save` returns its error.
  assert.equal((await client.lock.unlock(store, "invoice", owner)).status, 0);
  console.log(`${name}: locked and unlocked`);
}

// The SDK supports configuration only over gRPC. Its `subscribe` returns before the subscription has started, so this
// example saves until it is notified.
const theme = `dark-${randomUUID()}`;
let seen;
const stream = await grpc.configuration.subscribeWithKeys(store, ["theme"], async ({ items }) => {
  seen = items.theme.value;
});
while (seen !== theme) {
  await http.state.save(store, [{ key: "theme", value: theme }]);
  await setTimeout(200);
}
assert.equal((await grpc.configuration.get(store, ["theme"])).items.theme.value, theme);
console.log("gRPC: the theme has changed");
await stream.stop();
await Promise.all([http.stop(), grpc.stop()]);
