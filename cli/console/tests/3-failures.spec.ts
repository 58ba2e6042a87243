// The console while the node that it talks to fails.

import { kubeconfig, leader, skein, socketOf, testbed } from "./cluster";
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
  await expect(region(page, "Problems")).toContainText(new RegExp(`Node ${victim}.*cannot reach this node`));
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

test("on a node's socket, the page waits for the agent and then catches up", async ({ page, open }) => {
  await open("--socket", socketOf("host2"));
  await expect(connection(page)).toHaveText("Live via host2");
  testbed("stop-agent", "host2");
  await expect(page.getByRole("alert")).toContainText("connect to the agent");
  await expect(connection(page)).toHaveText("Reconnecting…");
  await expect(page.getByRole("article")).toHaveCount(3);
  await screenshot(page, "reconnecting");
  await expect(() => skein("delete pod mailer --wait=false")).toPass();
  testbed("start", "host2");
  await expect(connection(page)).toHaveText("Live via host2");
  await expect(page.getByRole("alert")).toHaveCount(0);
  await expect(region(page, "Cluster map")).not.toContainText("mailer");
});
