// Daily work: causes, usage, a workload's logs, manifests, ConfigMaps, stacks, backups and the search.

import { GATEWAY, PAYMENTS, skein, STACK } from "./cluster";
import { button, confirm, enter, expect, expectText, region, row, screenshot, test, textOf, visit } from "./fixtures";

const configMap = (name: string, value: string) =>
  `apiVersion: v1\nkind: ConfigMap\nmetadata: { name: ${name} }\ndata: { key: ${value} }\n`;

test("each broken object has one problem, with its cause in lists and on its page", async ({ page, open }) => {
  await open("--namespace", PAYMENTS);
  const entries = region(page, "Problems").getByRole("listitem");
  await expect(entries.filter({ hasText: "settlement-worker" })).toHaveText(/pasword.*Also affects Service/);
  await expect(entries.filter({ hasText: "fraud-detection" })).toContainText("example.org/accelerator");
  await expect(entries).toHaveCount(5);

  for (const [list, name, cause] of [
    ["workloads", `${GATEWAY}-settlement-worker`, "pasword"],
    ["pods", `${GATEWAY}-settlement-worker`, "pasword"],
    ["services", `${GATEWAY}-server-metrics`, "sever"],
    ["ingresses", `${GATEWAY}-public`, "admin"],
    ["volumes", `${GATEWAY}-transaction-archive`, "glacier"],
  ] as const) {
    await visit(page, list);
    const broken = row(page, name).first();
    await expect(broken.locator(".remark"), list).toContainText(cause);
    await broken.getByRole("link", { name }).click();
    await expect(region(page, "Cause"), list).toContainText(cause);
  }

  await visit(page, `ingresses/${PAYMENTS}/${GATEWAY}-public`);
  await expect(row(page, "Healthy")).toContainText(/:8080, .*:8080, .*:8080/);
  await expect(row(page, "/admin")).toContainText("Failing");
});

test("a crash shows the last lines of its log, as text", async ({ page, open }) => {
  const command = ["sh", "-c", "echo '<img src=x onerror=alert(4)>'; exit 3"];
  const spec = { containers: [{ name: "main", image: "testbed-busybox:1", command }] };
  skein("apply -f -", JSON.stringify({ apiVersion: "v1", kind: "Pod", metadata: { name: "crash" }, spec }));
  await open();
  await visit(page, "pods/default/crash");
  await expect(region(page, "Cause").locator("pre")).toHaveText("<img src=x onerror=alert(4)>");
  await expect(page.locator("main img")).toHaveCount(0);
  await screenshot(page, "crash");
  skein("delete pod crash");
});

test("the cluster's own problems come from the list, and a stale list is never healthy", async ({ page, open }) => {
  const cause = { reason: "BackupFailed", health: "failing", message: "The last backup failed.", chain: [] };
  const backups = { object: { kind: "Cluster", namespace: "", name: "backups" }, health: "failing", causes: [cause] };
  let list = { problems: [backups], omitted: 0, isStale: false };
  await page.route(/\/skein\/v1\/problems/, (route) => route.fulfill({ json: list }));
  await open("--namespace", "shop");
  await expect(region(page, "Problems").getByRole("listitem")).toHaveText([/Cluster backups.*The last backup failed/]);
  await expect(page.getByRole("link", { name: "Cluster backups" })).toHaveAttribute("href", "#/backups");

  list = { problems: [], omitted: 0, isStale: true };
  for (const path of ["", "problems", "ingresses"]) {
    await visit(page, path);
    await expect(page.getByRole("main"), path).toContainText("last known state");
    await expect(page.getByRole("main"), path).not.toContainText(/No problems|Healthy/);
  }
});

for (const status of [403, 404]) {
  test(`an agent that answers ${status} for a diagnosis leaves a note, and usable pages`, async ({ page, open }) => {
    await page.route(/\/skein\/v1\/(problems|diagnosis)|recent-usage/, (route) =>
      route.fulfill({ status, json: { message: "the server could not find the requested resource" } }),
    );
    await open("--namespace", PAYMENTS);
    await expect(region(page, "Problems")).toContainText("The agent is older than this console");
    await expect(region(page, "Problems")).not.toContainText("No problems");
    await screenshot(page, "older-agent");

    await visit(page, "workloads");
    await expect(row(page, "settlement-worker")).toContainText("Not ready");
    await visit(page, "ingresses");
    await expect(row(page, "public")).not.toContainText("Healthy");
    await visit(page, "pods/shop/db-0");
    await expect(page.getByRole("main")).toContainText(/agent is older.*\d [KM]iB/);
  });
}

test("lists are sorted by usage, and a container is stopped and started", async ({ page, open }) => {
  skein("run -d --name busy --cpus 0.1 --stop-timeout 0 testbed-busybox:1 busybox md5sum /dev/zero");
  await open();
  await expect(region(page, "Usage of pods").getByRole("row").nth(1)).toContainText("busy");
  await expect(page.getByRole("article", { name: "host1" })).toContainText(/CPU \d+%Memory \d+%Disk \d+%/);

  await visit(page, "nodes");
  await expect(row(page, "host2")).toContainText(/of \d+ cores? \d+%.*iB of .*iB \d+%.*iB of .*iB \d+%/);
  await visit(page, "workloads");
  await expect(row(page, "logger")).toContainText(/\d [KM]iB/);
  await visit(page, "pods");
  await button(page, "CPU").click();
  await expect(page.getByRole("row").nth(1)).toContainText("busy");

  await page.getByRole("link", { name: "busy" }).click();
  await confirm(page, "Stop");
  await expect(page.locator(".heading")).toContainText("Stopped");
  await confirm(page, "Start");
  await expect(page.locator(".heading")).toContainText("Running");
  skein("rm -f busy");
});

test("charts start with what the nodes have recorded", async ({ page, open }) => {
  await page.route(/\/usage(\?|$)/, () => {});
  await open();
  for (const path of ["nodes/-/host1", "nodes/-/host2", "nodes/-/host3", "pods/shop/db-0"]) {
    await visit(page, path);
    await expect(region(page, "Memory").locator("strong"), path).toHaveText(/\d [KMG]iB/);
  }
});

test("a workload's logs are merged by time, and follow new pods", async ({ page, open }) => {
  await open();
  await visit(page, `deployments/${PAYMENTS}/${GATEWAY}-server/logs`);
  const origins = async () => new Set(await page.getByRole("log").locator("span").allTextContents()).size;
  await expect(region(page, "Logs")).toContainText("Following 3 containers");
  await expect.poll(origins).toBe(3);

  const pod = skein(`get pods -n ${PAYMENTS} -l app.kubernetes.io/component=server -o name`).split("\n")[0];
  skein(`delete -n ${PAYMENTS} ${pod}`);
  await expect.poll(origins).toBe(4);
  await page.getByLabel("Timestamps").check();
  await expect(page.getByRole("log")).toContainText(/\dZ request/);
  const lines = await page.getByRole("log").locator("div").allTextContents();
  const times = lines.map((line) => line.split(" ")[1]);
  expect(times).toEqual([...times].sort());

  await visit(page, "statefulsets/shop/db/logs");
  await expect(page.getByRole("log")).toContainText("db-0/backup waiting for changes");
  await page.getByLabel("Container").selectOption("backup");
  await expect(page.getByRole("log")).toHaveText("db-0 waiting for changes");
});

test("manifests are applied only after a dry run, and the text is never lost", async ({ page, open }) => {
  const editor = page.getByLabel("Manifests");
  const result = region(page, "Result");
  const secret = "apiVersion: v1\nkind: Secret\nmetadata: { name: pasted }\nstringData: { key: swordfish }\n";
  const misspelled = configMap("second", "b").replace("\ndata:", "\ndta:");
  await open("--namespace", "shop");
  await visit(page, "apply");

  const broken = [
    configMap("first", "a"),
    misspelled,
    "apiVersion: v1\nkind: Widget\nmetadata: { name: w }\n",
    "a: [\n",
  ];
  await enter(editor, broken.join("---\n"));
  await expect(button(page, "Apply")).toBeDisabled();
  await button(page, "Dry run").click();
  await expect(result).toContainText(/3 of 4 objects would fail.*document 2, line \d+.*dta.*Widget.*document 4/s);
  await expect(button(page, "Apply")).toBeDisabled();
  await screenshot(page, "apply-errors");
  await page.reload();
  await expectText(editor, broken.join("---\n"));

  await enter(editor, configMap("first", "a"));
  await page
    .locator("[type=file]")
    .setInputFiles({ name: "a.yaml", mimeType: "text/yaml", buffer: Buffer.from(secret) });
  await expectText(editor, `${configMap("first", "a")}---\n${secret}`);
  await button(page, "Dry run").click();
  await expect(result).toContainText(/ConfigMap shop\/first.*Will be created.*Secret shop\/pasted/s);
  expect(skein("get configmaps,secrets -n shop -o name")).not.toMatch(/first|pasted/);
  await expect(result).not.toContainText(new RegExp(`swordfish|${btoa("swordfish")}`));
  await button(page, "Apply").click();
  await expect(result).toContainText("Applied 2 objects");
  expect(skein("apply -n shop -f -", await textOf(editor))).toMatch(/^configmap\/first unchanged/);
  expect(await page.evaluate(() => JSON.stringify(sessionStorage))).not.toContain("swordfish");

  await enter(editor, configMap("first", "changed"));
  await button(page, "Dry run").click();
  await expect(result).toContainText(/Will be changed.*- +key: a.*\+ +key: changed/s);
  await screenshot(page, "apply-changes");
  await enter(editor, configMap("first", "unchecked"));
  await expect(button(page, "Apply")).toBeDisabled();
});

test("a ConfigMap is edited without overwriting another change unasked", async ({ page, open }) => {
  const name = `${GATEWAY}-server-configuration`;
  const data = () => (JSON.parse(skein(`get cm -n ${PAYMENTS} ${name} -o json`)) as { data: object }).data;
  const click = (key: string, label: string) => region(page, key).getByRole("button", { name: label }).click();
  await open();
  await visit(page, "configmaps");
  await page.getByRole("link", { name }).click();

  await click("windows.ini", "Edit");
  await page.getByLabel("Value of windows.ini").fill("[a]\nb=2\n");
  await click("windows.ini", "Save");
  await expect.poll(data).toMatchObject({ "windows.ini": "[a]\r\nb=2\r\n" });

  await click("server.conf", "Edit");
  await page.getByLabel("Value of server.conf").fill("workers 8");
  skein(`patch cm -n ${PAYMENTS} ${name} -p {"data":{"server.conf":"theirs"}}`);
  await page.reload();
  await expect(region(page, "server.conf")).toContainText(/was changed to:.*theirs/);
  await screenshot(page, "configmap-conflict");
  await click("server.conf", "Overwrite");
  await expect(region(page, "server.conf").locator("pre")).toHaveText("workers 8");

  await button(page, "Add key").click();
  await page.getByRole("dialog").getByLabel("Key").fill("mode");
  await page.getByRole("dialog").getByRole("button", { name: "Add key" }).click();
  await expect(page.getByRole("alert")).toContainText("exists already");
  await screenshot(page, "configmap-add");
  await page.getByRole("dialog").getByLabel("Key").fill("extra");
  await page.getByRole("dialog").getByRole("button", { name: "Add key" }).click();
  await click("extra", "Remove");
  await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
  await expect(region(page, "extra")).toHaveCount(0);
  expect(Object.keys(data())).toEqual(["mode", "server.conf", "windows.ini"]);
});

test("a backup is made and inspected", async ({ page, open }) => {
  await open();
  await visit(page, "backups");
  await expect(row(page, "Complete")).toHaveCount(1);
  await confirm(page, "Back up now");
  await expect(row(page, "Complete")).toHaveCount(2, { timeout: 180_000 });
  await row(page, "Complete").first().getByRole("link").click();
  await expect(row(page, "shop/data-db-0")).toContainText("Saved");
  await screenshot(page, "backup");
});

test("the search finds objects by name, kind, label and address", async ({ page, open }) => {
  const options = page.getByRole("listbox").getByRole("option");
  const input = page.getByRole("combobox", { name: "Search" });
  await open("--namespace", "default");
  await page.keyboard.press("Control+k");
  await input.fill("gateway");
  await expect(options.filter({ hasText: /^ConfigMap/ })).toHaveCount(1);
  await screenshot(page, "search");

  for (const [query, first] of Object.entries({
    [STACK]: /^Stack/,
    "shop.example.org": /^Ingress storefront/,
    [skein("get pod -n shop db-0 -o jsonpath={.status.podIP}") + " db"]: /^Pod db-0/,
    "app=web": /^Deployment web/,
    backups: /^Page Backups/,
    "service web": /^Service web/,
  })) {
    await input.fill(query);
    await expect(options.first(), query).toHaveText(first);
  }

  await page.keyboard.press("Enter");
  await expect(page).toHaveURL(/#\/services\/shop\/web$/);
  await expect(page.getByRole("dialog")).toHaveCount(0);
});
