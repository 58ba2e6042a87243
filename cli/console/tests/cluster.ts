// Controls the test cluster that scripts/console-test.sh has started.

import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";

const { SKEIN_BIN, TESTBED_BIN, SKEIN_CLUSTER } = process.env;
if (!SKEIN_BIN || !TESTBED_BIN || !SKEIN_CLUSTER) throw new Error("run these tests with 'make console-test'");

export const SKEIN = SKEIN_BIN;
/** Leads to any running agent. */
export const SOCKET = `${SKEIN_CLUSTER}/skein.sock`;

/** The namespace of release.yaml, and how its names begin. */
export const PAYMENTS = "payments-production-europe-west";
export const GATEWAY = "quarterly-release-payment-gateway";
export const STACK = "customer-photo-sharing";

const run = (program: string, args: string[], input?: string) =>
  execFileSync(program, args, { encoding: "utf8", input, stdio: "pipe" }).trim();

export const skein = (line: string, input?: string) => run(SKEIN, ["--socket", SOCKET, ...line.split(" ")], input);

/** The socket of one node's agent. */
export function socketOf(node: string) {
  const { inits } = JSON.parse(readFileSync(`${SKEIN_CLUSTER}/bed.json`, "utf8")) as {
    inits: Record<string, { pid: number }>;
  };
  return ["/proc", inits[node]?.pid, "root/run/skein/agent.sock"].join("/");
}

/** Issues a kubeconfig that tries this node first. Returns its path. */
export function kubeconfig(node: string, ...flags: string[]) {
  const path = `${SKEIN_CLUSTER}/console.kubeconfig`;
  writeFileSync(path, testbed("shell", node, "skein", "kubeconfig", ...flags), { mode: 0o600 });
  return path;
}

export const leader = () => (JSON.parse(skein("cluster status -o json")) as { leader: string }).leader;

export function testbed(command: string, ...args: string[]) {
  return run(String(TESTBED_BIN), [command, "--directory", String(SKEIN_CLUSTER), ...args]);
}
