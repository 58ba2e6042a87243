// The console while the node that it talks to fails.

import { GATEWAY, kubeconfig, leader, PAYMENTS, skein, socketOf, testbed } from "./cluster";
import { connection, expect, region, row, screenshot, test, visit } from "./fixtures";

test.afterEach(() => testbed("heal", "--all"));

test("the map shows pods moving when the leader, which serves the console, loses power", async ({ page, open }) => {
  const victim = leader();
  const card = page.getByRole("article", { name: victim });
  const running = { name: /^shop\/web-.*: Running/ };
  await open("--kubeconfig", kubeconfig(victim));
  await expect(connection(page)).toHaveText(`Live via ${victim}`);
  await expect(card.getByRole("link", running).first()).toBeVisible();

  testbed("kill", victim);
  await expect(connection(page)).toHaveText(new RegExp(`Live via (?!${victim})`));
  await expect(card.getByText("Down", { exact: true })).toBeVisible();
  await expect(region(page, "Problems")).toContainText(`Node ${victim}`);
  await expect(card.getByRole("link", running)).toHaveCount(0);
  await expect(page.getByRole("link", running)).toHaveCount(6);
  await expect(page.getByRole("article").filter({ hasText: "Leader" })).toContainText(leader());
  await screenshot(page, "node-down");

  await visit(page, "failover");
  await expect(region(page, `If ${victim} dies`)).toContainText("down already");
  await expect(region(page, `If ${leader()} dies`)).toContainText("The quorum is lost");
  await screenshot(page, "failover");
  await visit(page, "history");
  await expect(row(page, "NodeDied")).toContainText(victim);

  testbed("start", victim);
  await expect(row(page, "NodeReturned")).toContainText(victim);
  await screenshot(page, "history");
  await visit(page, "");
  await expect(card.getByText("Ready", { exact: true })).toBeVisible();
});

test("a dead node's volume and pod say what they wait for, and logs resume without repeating", async ({
  page,
  open,
}) => {
  const victim = skein("get pod -n shop db-0 -o jsonpath={.spec.nodeName}");
  await open("--kubeconfig", kubeconfig(victim));
  await visit(page, `deployments/${PAYMENTS}/${GATEWAY}-server/logs`);
  await expect(region(page, "Logs")).toContainText("Following 3 containers");
  const lines = () => page.getByRole("log").locator("div").allTextContents();

  testbed("kill", victim);
  await expect(connection(page)).toHaveText(new RegExp(`Live via (?!${victim})`));
  await expect(region(page, "Logs")).toContainText("Following 3 containers", { timeout: 120_000 });
  const before = new Set(await lines());
  await expect.poll(async () => (await lines()).filter((line) => !before.has(line)).length).toBeGreaterThan(5);

  // Each pod numbers its lines.
  const last = new Map<string, number>();
  for (const [pod = "", , number] of (await lines()).map((line) => line.split(" "))) {
    expect(Number(number), pod).toBe((last.get(pod) ?? Number(number) - 1) + 1);
    last.set(pod, Number(number));
  }

  await visit(page, "volumes");
  await expect(row(page, "data-db-0").locator(".badge.bad")).toHaveCount(2);
  await expect(row(page, "data-db-0").first().locator(".remark")).toContainText(victim);
  await screenshot(page, "volumes-node-down");
  await visit(page, "statefulsets/shop/db");
  await expect(region(page, "Cause")).toContainText(new RegExp(`(?=.*volume)(?=.*${victim})`, "i"));
  await screenshot(page, "workload-node-down");
  await visit(page, "nodes");
  await expect(row(page, "Down").locator(".remark")).toBeVisible();
  await screenshot(page, "nodes-node-down");

  testbed("start", victim);
  await visit(page, "statefulsets/shop/db");
  await expect(page.locator(".heading .badge")).toHaveText("Ready", { timeout: 120_000 });
});

test("without a quorum, that is the first problem and nothing is green", async ({ page, open }) => {
  const others = ["host2", "host3"];
  const greens = () =>
    page
      .locator(".dot, .tile i i")
      .evaluateAll((all) => all.filter((one) => getComputedStyle(one).backgroundColor === "rgb(47, 174, 106)").length);
  await open("--socket", socketOf("host1"), "--namespace", "shop");
  await expect.poll(greens).toBeGreaterThan(0);

  for (const node of others) testbed("stop-agent", node);
  await expect(region(page, "Problems").getByRole("listitem").first()).toContainText("Cluster quorum");
  await expect(page.getByRole("alert")).toContainText("has no quorum");
  await expect(connection(page)).not.toContainText("Live");
  await expect.poll(greens).toBe(0);
  await screenshot(page, "no-quorum");
  await visit(page, "problems");
  await expect(page.getByRole("row").nth(1)).toContainText("NoQuorum");
  await screenshot(page, "no-quorum-problems");

  for (const node of others) testbed("start", node);
  await expect(connection(page)).toHaveText("Live via host1");
  await expect(row(page, "NoQuorum")).toHaveCount(0);
});

test("on a node's socket, the page waits for the agent and then catches up", async ({ page, open }) => {
  await open("--socket", socketOf("host2"));
  await expect(connection(page)).toHaveText("Live via host2");
  testbed("stop-agent", "host2");
  await expect(page.getByRole("alert")).toContainText("connect to the agent");
  await expect(connection(page)).toHaveText("Reconnecting…");
  await expect(page.getByRole("article", { name: "host" })).toHaveCount(3);
  await screenshot(page, "reconnecting");
  await expect(() => skein("delete pod mailer --wait=false")).toPass();
  testbed("start", "host2");
  await expect(connection(page)).toHaveText("Live via host2");
  await expect(page.getByRole("alert")).toHaveCount(0);
  await expect(region(page, "Cluster map")).not.toContainText("mailer");
});
