// Cordoning and draining a node.

import { skein } from "./cluster";
import { button, confirm, expect, region, screenshot, test, visit } from "./fixtures";

const BUDGET = {
  apiVersion: "policy/v1",
  kind: "PodDisruptionBudget",
  metadata: { name: "web" },
  spec: { maxUnavailable: 0, selector: { matchLabels: { app: "web" } } },
};

test("a drain has the command's safeguards, shows its progress and can be stopped", async ({ page, open }) => {
  const node = skein("get pods -n shop -l app=web -o jsonpath={.items[0].spec.nodeName}");
  const pods = () => skein(`get pods -A --field-selector spec.nodeName=${node} -o name`);
  const isCordoned = () => skein(`get node ${node} -o jsonpath={.spec.unschedulable}`) === "true";
  const container = { name: "idle", image: "testbed-busybox:1", command: ["sleep", "9999"] };
  const spec = { nodeName: node, terminationGracePeriodSeconds: 0, containers: [container] };
  skein("apply -f -", JSON.stringify({ apiVersion: "v1", kind: "Pod", metadata: { name: "unowned" }, spec }));
  skein("apply -n shop -f -", JSON.stringify(BUDGET));

  const progress = region(page, "Drain");
  const drainWithForce = async () => {
    await button(page, "Drain").click();
    await expect(page.getByRole("dialog")).toContainText("will be evicted");
    await page.getByLabel("--force").check();
    await screenshot(page, "drain-dialog");
    await page.getByRole("dialog").getByRole("button", { name: "Drain" }).click();
  };
  await open();
  await visit(page, `nodes/-/${node}`);
  await confirm(page, "Cordon");
  await expect.poll(isCordoned).toBe(true);
  await confirm(page, "Uncordon");
  await expect.poll(isCordoned).toBe(false);

  await confirm(page, "Drain");
  await expect(progress).toContainText(/no controller to recreate them:.*default\/unowned/);
  expect(isCordoned()).toBe(false);

  await drainWithForce();
  await expect(progress).toContainText(/pods? left.*shop\/web-.*Waiting for disruption budgets/s);
  await expect(button(page, "Uncordon")).toBeDisabled();
  await screenshot(page, "drain-blocked");
  await button(page, "Stop").click();
  await expect(progress).toContainText("Stopped");
  expect(pods()).toContain("pod/web-");

  await drainWithForce();
  await expect(progress).toContainText("Waiting for disruption budgets");
  await page.reload();
  skein("delete pdb -n shop web");
  await expect(progress).toContainText(`"${node}" is drained`, { timeout: 120_000 });
  expect(pods()).toMatch(/^pod\/logger-\w+$/);
  await screenshot(page, "drained");

  await confirm(page, "Uncordon");
  await expect(progress).toHaveCount(0);
  expect(skein(`get node ${node} -o json`)).not.toMatch(/"unschedulable"|"skein.dev\/drain"/);
});
