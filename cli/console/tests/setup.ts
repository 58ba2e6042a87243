// Deploys the application that the tests look at.

import { execSync } from "node:child_process";
import { GATEWAY, PAYMENTS, skein, STACK, testbed } from "./cluster";

export default function setup() {
  if (execSync("ip route show default").length > 0) throw new Error("the browser's network has a default route");
  skein("apply -f tests/shop.yaml");
  skein("apply -f tests/custom.yaml");
  skein("apply -f tests/release.yaml");
  skein(`stack deploy -c tests/compose.yaml ${STACK}`);
  for (const workload of ["deployment/web", "statefulset/db", "daemonset/logger"]) {
    skein(`rollout status -n shop ${workload} --timeout 3m`);
  }
  skein(`rollout status -n ${PAYMENTS} deployment/${GATEWAY}-server --timeout 3m`);

  const configure = "skein backup configure --repository /srv/backups --password-file /run/password --every off";
  testbed("shell", "host1", "sh", "-c", `echo test-password >/run/password && ${configure}`);
  skein("backup create");
}
