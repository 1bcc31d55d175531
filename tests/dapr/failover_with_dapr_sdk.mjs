// For test_examples.py. Without an argument, this takes a lock. With the process id of a node, it subscribes, kills the
// node, and checks the subscription and that lock.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import dapr from "@dapr/dapr";

const { CommunicationProtocolEnum, DaprClient } = dapr;
const connect = (communicationProtocol, daprPort) =>
  new DaprClient({ daprHost: "127.0.0.1", daprPort, communicationProtocol });
const http = connect(CommunicationProtocolEnum.HTTP, process.env.DAPR_HTTP_PORT);
const grpc = connect(CommunicationProtocolEnum.GRPC, process.env.DAPR_GRPC_PORT);
const store = "strong";
const nodePid = Number(process.argv[2]);

if (!nodePid) {
  assert.equal((await grpc.lock.lock(store, "job", "first", 600)).success, true);
} else {
  let seen;
  const stream = await grpc.configuration.subscribeWithKeys(store, ["mode"], async ({ items }) => {
    seen = items.mode.value;
  });
  while (seen !== "before") {
    await http.state.save(store, [{ key: "mode", value: "before" }]);
    await setTimeout(200);
  }
  process.kill(nodePid, "SIGKILL");
  for (const client of [http, grpc]) {
    assert.equal((await client.lock.lock(store, "job", "second", 600)).success, false);
  }
  assert.equal((await http.lock.unlock(store, "job", "first")).status, 0);
  assert.equal((await grpc.lock.lock(store, "job", "second", 600)).success, true);
  await http.state.save(store, [{ key: "mode", value: "after" }]);
  while (seen !== "after") await setTimeout(50);
  console.log("the lock and the subscription survived");
  await stream.stop();
}
await Promise.all([http.stop(), grpc.stop()]);
