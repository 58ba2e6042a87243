// With 5,000 pods, the document stays small and changes are rendered in batches.

import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { GATEWAY, SKEIN, skein, SOCKET } from "./cluster";
import { button, expect, expectToFit, region, row, screenshot, test, visit } from "./fixtures";

const PODS = 5000;
const CHANGES = 300;
const CLIENTS = 16;
const SHORTEST_BATCH_MS = 150;
const MOST_ELEMENTS = 1500;

/** No scheduler has this name, so the pods cost the nodes nothing. */
const POD = { spec: { schedulerName: "none", containers: [{ name: "idle", image: "testbed-busybox:1" }] } };

const name = (index: number) => `${GATEWAY}-load-test-pod-${String(index).padStart(4, "0")}`;

async function create(from: number, count: number) {
  const pod = (_: unknown, index: number) => ({
    apiVersion: "v1",
    kind: "Pod",
    metadata: { name: name(from + index) },
    ...POD,
  });
  const pods = Array.from({ length: count }, pod);
  const clients = Array.from({ length: CLIENTS }, (_, client) => {
    const running = promisify(execFile)(SKEIN, ["--socket", SOCKET, "create", "-n", "many", "-f", "-"]);
    const items = pods.filter((_, index) => index % CLIENTS === client);
    running.child.stdin?.end(JSON.stringify({ apiVersion: "v1", kind: "List", items }));
    return running;
  });
  await Promise.all(clients);
}

test("5,000 pods are listed, scrolled, filtered and updated", async ({ page, open }) => {
  test.slow();
  const elements = () => page.locator("*").count();
  skein("create namespace many");
  await create(0, PODS);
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

  await button(page, "Search").click();
  await page.keyboard.type("load-test");
  await expect(page.getByRole("dialog")).toContainText("The first 50 of 5,000 matches");
  await screenshot(page, "many-search");
  await page.keyboard.press("Escape");

  // A slow machine only makes the batches longer.
  const renders = await region(page, "pods")
    .locator(".count")
    .evaluateHandle((count) => {
      const times: number[] = [];
      new MutationObserver(() => times.push(performance.now())).observe(count, { subtree: true, characterData: true });
      return times;
    });
  await create(PODS, CHANGES);
  await expect(page.getByText("5,300 total")).toBeVisible();
  const times = await renders.jsonValue();
  expect(times.length).toBeGreaterThan(0);
  expect(times.length).toBeLessThan(3 + (Math.max(...times) - Math.min(...times)) / SHORTEST_BATCH_MS);
  expect(await elements()).toBeLessThan(MOST_ELEMENTS);

  // Each pod becomes a problem once it has waited for its scheduler for a minute.
  await visit(page, "problems");
  await expect(page.getByRole("main")).toContainText("4,300 more are not shown", { timeout: 120_000 });
  await expect(page.getByRole("main")).toContainText("1,000 total");
  await expect(row(page, name(0))).toContainText("SchedulerNotWorking");
  await expectToFit(page, "problems");
  expect(await elements()).toBeLessThan(MOST_ELEMENTS);
  await screenshot(page, "many-problems");
});
