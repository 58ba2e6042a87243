// With 5,000 pods, the document stays small and changes are rendered in batches.

import { skein } from "./cluster";
import { expect, region, row, screenshot, test, visit } from "./fixtures";

const PODS = 5000;
const CHANGES = 300;
const MOST_ELEMENTS = 1500;

/** No scheduler has this name, so the pods cost the nodes nothing. */
const POD = { spec: { schedulerName: "none", containers: [{ name: "idle", image: "testbed-busybox:1" }] } };

const name = (index: number) => `pod-${String(index).padStart(4, "0")}`;

function create(from: number, count: number) {
  const pod = (_: unknown, index: number) => ({
    apiVersion: "v1",
    kind: "Pod",
    metadata: { name: name(from + index) },
    ...POD,
  });
  skein(
    "create -n many -f -",
    JSON.stringify({ apiVersion: "v1", kind: "List", items: Array.from({ length: count }, pod) }),
  );
}

test("5,000 pods are listed, scrolled, filtered and updated", async ({ page, open }) => {
  test.slow();
  const elements = () => page.locator("*").count();
  skein("create namespace many");
  create(0, PODS);
  await open("--namespace", "many");
  await expect(region(page, "Cluster map")).toContainText("5,000 pods without a node");
  expect(await elements()).toBeLessThan(MOST_ELEMENTS);
  await screenshot(page, "many-overview");

  await visit(page, "pods");
  await expect(row(page, name(0))).toBeInViewport();
  await page.locator(".rows").evaluate((rows) => rows.scrollTo(0, rows.scrollHeight));
  await expect(row(page, name(PODS - 1))).toBeInViewport();
  expect(await elements()).toBeLessThan(MOST_ELEMENTS);
  await screenshot(page, "many-pods");
  await page.getByLabel("Filter pods").fill("pod-12");
  await expect(page.getByText("100 of 5,000")).toBeVisible();
  await expect(row(page, name(1200))).toBeInViewport();
  await page.getByLabel("Filter pods").clear();

  // With the page's timers stopped, a batch cannot end: no change may be rendered on its own.
  await page.clock.install();
  await page.clock.pauseAt(Date.now() + 1000);
  create(PODS, CHANGES);
  await expect(page.getByText("5,000 total")).toBeVisible();
  await page.clock.resume();
  await expect(page.getByText("5,300 total")).toBeVisible();
  expect(await elements()).toBeLessThan(MOST_ELEMENTS);
});
