// Polls the cluster's status, which also shows whether the node that serves the console is still there.

import { sleep, Store } from "../store";
import { codeOf, messageOf, request } from "./http";
import { signedOut } from "./session";
import type { ClusterStatus } from "./types";

const INTERVAL_MS = 1000;
const HIDDEN_INTERVAL_MS = 10_000;
/** A request is not cancelled after this time, because the server may be trying other nodes. */
const SLOW_MS = 3000;

/** Undefined until it is known, and if the user may not read it. */
export const cluster = new Store<ClusterStatus | undefined>(undefined);
/** Why the cluster cannot be reached, or "". */
export const outage = new Store("");
/** The node cannot be reached or has no leader. Unlike `cluster`, this changes rarely. */
export const isCutOff = new Store(false);
/** Rises when open streams may lead to a dead node, and must be opened again. */
export const generation = new Store(0);

for (const store of [cluster, outage]) {
  store.subscribe(() => isCutOff.set(outage.value !== "" || (cluster.value !== undefined && !cluster.value.leader)));
}

export async function monitorConnection() {
  let mayReadStatus = true;
  while (!signedOut.value) {
    const slow = setTimeout(() => outage.set(outage.value || "The node does not respond."), SLOW_MS);
    try {
      const response: ClusterStatus = await request(mayReadStatus ? "/skein/v1/cluster" : "/version");
      const status = mayReadStatus ? response : undefined;
      if (outage.value || (cluster.value && cluster.value.node !== status?.node)) generation.set(generation.value + 1);
      cluster.set(status);
      outage.set("");
    } catch (error) {
      if (codeOf(error) === 403 && mayReadStatus) mayReadStatus = false;
      else outage.set(messageOf(error));
    }
    clearTimeout(slow);
    await sleep(document.hidden ? HIDDEN_INTERVAL_MS : INTERVAL_MS);
  }
}
