// Deploys the application that the tests look at.

import { execSync } from "node:child_process";
import { skein } from "./cluster";

export default function setup() {
  if (execSync("ip route show default").length > 0) throw new Error("the browser's network has a default route");
  skein("apply -f tests/shop.yaml");
  skein("apply -f tests/custom.yaml");
  for (const workload of ["deployment/web", "statefulset/db", "daemonset/logger"]) {
    skein(`rollout status -n shop ${workload} --timeout 3m`);
  }
}
