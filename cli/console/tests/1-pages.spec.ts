// Every page, and what a user can do on it.

import { GATEWAY, leader, PAYMENTS, skein, STACK } from "./cluster";
import { button, expect, expectToFit, region, row, screenshot, test, visit } from "./fixtures";

/** Each page, with a text that shows it has loaded. */
const PAGES = {
  "": "db-0",
  problems: "pasword",
  nodes: /host3.*\d%/,
  "nodes/-/host1": /(\dm|\d cores?) of \d+ cores?/,
  workloads: "report",
  "workloads/unknown/page": "no page",
  "deployments/shop/web": "6 total",
  "deployments/shop/web/revisions": "Current",
  "deployments/shop/web/yaml": "kind: Deployment",
  "cronjobs/shop/report": "No jobs",
  "cronjobs/shop/report/logs": "No container has started",
  [`deployments/${PAYMENTS}/${GATEWAY}-settlement-worker`]: /pasword.*2 total/,
  [`deployments/${PAYMENTS}/${GATEWAY}-server/logs`]: "request 1",
  stacks: STACK,
  [`stacks/default/${STACK}`]: /\*:30880->8080\/tcp.*3 total/,
  [`stacks/default/${STACK}/logs`]: /(?=.*frontend is up)(?=.*worker is up)/,
  [`stacks/default/${STACK}/images`]: /Check now.*Newer images.*Off/,
  pods: /pasword/,
  "pods/shop/db-0": /\d [KM]iB/,
  "pods/shop/db-0/logs": "checkpoint 1",
  "pods/shop/db-0/terminal": "built-in shell",
  "pods/default/mailer/events": "<img src=x onerror=alert(1)>",
  "pods/default/mailer": "no configuration",
  "pods/shop/missing": "does not exist",
  services: "6 endpoints",
  "services/shop/web": "6 total",
  ingresses: "shop.example.org",
  "ingresses/shop/storefront": "shop.example.org",
  [`ingresses/${PAYMENTS}/${GATEWAY}-public`]: "Endpoints",
  [`services/${PAYMENTS}/${GATEWAY}-server-metrics`]: "Cause",
  configmaps: `${GATEWAY}-server-configuration`,
  [`configmaps/${PAYMENTS}/${GATEWAY}-server-configuration`]: /<img src=x onerror=alert\(3\)>.*3 B of binary data/s,
  [`configmaps/${PAYMENTS}/${GATEWAY}-server-configuration/pods`]: "3 total",
  secrets: "database-credentials",
  [`secrets/${PAYMENTS}/database-credentials`]: "The values are hidden",
  certificates: "No certificates",
  networks: "10.42.0.0/16",
  images: "testbed-busybox:1",
  volumes: "shop/data-db-0",
  "persistentvolumeclaims/shop/data-db-0": "1 total",
  [`persistentvolumeclaims/${PAYMENTS}/${GATEWAY}-transaction-archive`]: "Cause",
  backups: "1 total",
  custom: "services.example.org",
  "services.example.org": "shop",
  "services.example.org/shop/web": "<img src=x onerror=alert(2)>",
  "missing.example.org": "no such kind",
  kinds: "apiextensions.k8s.io/v1",
  namespaces: PAYMENTS,
  notifications: "No receivers",
  events: "total",
  history: "LeaderElected",
  failover: "has no other copy",
  apply: "Dry run",
};

for (const colorScheme of ["light", "dark"] as const) {
  for (const width of [1280, 390]) {
    test(`every page loads and fits: ${colorScheme}, ${width} pixels`, async ({ page, open }) => {
      await page.setViewportSize({ width, height: 800 });
      await page.emulateMedia({ colorScheme });
      await open();
      await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
      for (const [path, text] of Object.entries(PAGES)) {
        await visit(page, path);
        await expect(page.getByRole("main"), path).toContainText(text);
        await screenshot(page, `${colorScheme}-${width}/${path.replaceAll("/", "_") || "overview"}`);
        await expectToFit(page, path);
        // The editor puts an empty image beside its placeholder.
        await expect(page.locator("main img:not(.cm-widgetBuffer)")).toHaveCount(0);
      }
    });
  }
}

test("a custom kind has its own columns, updates live, and is not taken for its namesake", async ({ page, open }) => {
  await open();
  await page.getByRole("link", { name: "Custom resources" }).click();
  await expect(row(page, "services.example.org")).toContainText(/Served.*Service.*v1.*Namespaced/);
  await page.getByRole("link", { name: "services.example.org" }).click();
  await expect(page.getByRole("columnheader")).toHaveText(["Name", "Namespace", "<b>Note</b>", "Size", "Age"]);
  await expect(row(page, "web")).toContainText("<img src=x onerror=alert(2)>");
  skein(`patch -n shop services.example.org web -p {"spec":{"size":4321}}`);
  await expect(row(page, "web")).toContainText("4321");

  await page.getByRole("link", { name: "web" }).click();
  await expect(page.getByRole("main")).toContainText(/Tier\s*gold/);
  await page.getByRole("link", { name: "YAML", exact: true }).click();
  await expect(region(page, "YAML")).toContainText("apiVersion: example.org/v1");
  await expect(page.locator("main img")).toHaveCount(0);
  const tabs = page.getByRole("navigation", { name: "Tabs" });
  await tabs.getByRole("link", { name: "Events" }).click();
  await expect(row(page, "about the custom service")).toBeVisible();

  await visit(page, "services/shop/web/yaml");
  await expect(region(page, "YAML")).toContainText("clusterIP");
  await tabs.getByRole("link", { name: "Events" }).click();
  await expect(page.getByRole("main")).toContainText("No events");
  await visit(page, "events");
  await page.getByRole("searchbox").fill("custom service");
  await expect(row(page, "custom service").getByRole("link")).toHaveAttribute(
    "href",
    "#/services.example.org/shop/web",
  );
});

test("the failover page names what depends on one node", async ({ page, open }) => {
  await open();
  await visit(page, "failover");
  const card = region(page, `If ${skein("get pod -n shop db-0 -o jsonpath={.spec.nodeName}")} dies`);
  await expect(card).toContainText("2 of 3 voters would remain");
  await expect(card).toContainText(/Outage.*StatefulSet shop\/db stops and does not return.*cannot run on another/);
  await expect(card).toContainText("Volume shop/data-db-0");
  await expect(page.getByRole("main")).not.toContainText("shop/web");
  skein("scale deployment/web -n shop --replicas 1");
  await expect(async () => {
    await button(page, "Check again").click();
    await expect(page.getByRole("main")).toContainText("shop/web stops and is restarted at once", { timeout: 1000 });
  }).toPass();
  skein("scale deployment/web -n shop --replicas 6");
  skein("rollout status deployment/web -n shop");
  await card.getByRole("link", { name: "shop/db" }).click();
  await expect(page.getByRole("heading", { name: "db", exact: true })).toBeVisible();
});

test("the map shows roles and pods, and explains a failure", async ({ page, open }) => {
  await open();
  await expect(page.getByRole("article", { name: leader() })).toContainText("Leader");
  await expect(page.getByRole("article").filter({ hasText: "Voter" })).toHaveCount(2);
  const node = skein("get pod -n shop db-0 -o jsonpath={.spec.nodeName}");
  await expect(
    page.getByRole("article", { name: node }).getByRole("link", { name: "shop/db-0: Running" }),
  ).toBeVisible();
  await expect(region(page, "Problems")).toContainText(/default\/mailer.*code 3/);
  await visit(page, "events");
  await page.getByLabel("Filter events").fill("markup");
  await expect(row(page, "Markup")).toContainText(/Pod mailer.*<img/);
  await visit(page, "");
  await page.getByLabel("Namespace").selectOption("shop");
  await expect(region(page, "Problems")).toContainText("No problems");
  await page.reload();
  await expect(page.getByLabel("Namespace")).toHaveValue("shop");
});

test("a workload is scaled, restarted, edited and rolled back", async ({ page, open }) => {
  const get = (path: string) => skein(`get deployment -n shop web -o jsonpath={${path}}`);
  const confirm = (name: string) => page.getByRole("dialog").getByRole("button", { name }).click();
  await open();
  await visit(page, "deployments/shop/web");
  const spec = { scaleTargetRef: { apiVersion: "apps/v1", kind: "Deployment", name: "web" }, maxReplicas: 9 };
  const autoscaler = {
    apiVersion: "autoscaling/v2",
    kind: "HorizontalPodAutoscaler",
    metadata: { name: "auto" },
    spec,
  };
  skein("apply -n shop -f -", JSON.stringify(autoscaler));
  await button(page, "Scale").click();
  await page.getByLabel("Replicas").fill("2");
  await expect(page.getByRole("dialog")).toContainText("The autoscaler auto will change this again");
  await screenshot(page, "scale");
  skein("delete hpa -n shop auto");
  await confirm("Scale");
  await expect(row(page, "Running")).toHaveCount(2);

  await button(page, "Restart").click();
  await confirm("Restart");
  await page.getByRole("link", { name: "Revisions" }).click();
  await expect(row(page, "Current")).toContainText(/^2/);
  expect(get(".spec.template.metadata")).toContain("restartedAt");
  await expect(region(page, "Changes").locator(".good")).toHaveText([/annotations:/, /restartedAt/]);
  await screenshot(page, "revisions");
  await button(page, "Roll back").click();
  await confirm("Roll back");
  await expect(row(page, "Current")).toContainText(/^3/);
  expect(get(".spec.template.metadata")).not.toContain("restartedAt");
  skein("rollout status -n shop deployment/web");

  await page.getByRole("link", { name: "YAML", exact: true }).click();
  await expect(region(page, "YAML")).toContainText(`resourceVersion: "${get(".metadata.resourceVersion")}"`);
  await button(page, "Edit").click();
  const manifest = await page.getByLabel("Manifest").inputValue();
  await page.getByLabel("Manifest").fill(manifest.replace("replicas: 2", "replicass: 6"));
  await page.getByRole("link", { name: "Revisions" }).click();
  await page.getByRole("link", { name: "YAML", exact: true }).click();
  await expect(page.getByLabel("Manifest")).toHaveValue(/replicass/);
  await button(page, "Save").click();
  await expect(page.getByRole("alert")).toContainText("replicass");
  await page.getByLabel("Manifest").fill(manifest.replace("replicas: 2", "replicas: 6"));
  await button(page, "Save").click();
  await expect(region(page, "YAML")).toContainText("readyReplicas: 6");
});

test("a StatefulSet is rolled back", async ({ page, open }) => {
  skein("rollout restart -n shop statefulset/db");
  await open();
  await visit(page, "statefulsets/shop/db/revisions");
  await button(page, "Roll back").click();
  await page.getByRole("dialog").getByRole("button", { name: "Roll back" }).click();
  await expect(row(page, "Current")).toContainText(/^3/);
  skein("rollout status -n shop statefulset/db");
});

test("logs are followed as text, and stay when their pod is deleted", async ({ page, open }) => {
  await open();
  await visit(page, "pods/shop/db-0/logs");
  const log = page.getByRole("log");
  await expect(log).toContainText("<img src=x onerror=alert(1)>");
  await expect(log).toContainText(`checkpoint ${(await log.locator("div").count()) + 1}`);
  await page.getByLabel("Filter lines").fill("ONERROR");
  await expect(log.locator("div")).toHaveCount(1);
  await page.getByLabel("Filter lines").clear();
  await page.getByLabel("Container").selectOption("backup");
  await expect(log).toHaveText("waiting for changes");

  skein("run -d --name brief testbed-busybox:1 echo last words");
  await visit(page, "pods/default/brief/logs");
  await expect(log).toHaveText("last words");
  await button(page, "Delete").click();
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await expect(page.getByText("This Pod was deleted")).toBeVisible();
  await expect(log).toHaveText("last words");
});

test("the terminal runs a shell with its size and colors, and usage follows", async ({ page, open }) => {
  const terminal = region(page, "Terminal");
  const enter = (line: string) => page.keyboard.type(`${line}\n`);
  await open();
  await visit(page, "pods/shop/db-0/terminal");
  await expect(terminal).toContainText("built-in shell");
  await enter(String.raw`echo -e "\e[38;2;1;200;3mtrue$((6 * 7)) \e[31mred$((6 * 7))\e[0m"; busybox stty size`);
  await expect(terminal.getByText("true42")).toHaveCSS("color", "rgb(1, 200, 3)");
  await expect(terminal.getByText("red42")).toHaveCSS("color", "rgb(255, 127, 134)");
  await expect(terminal).toContainText(`${await terminal.locator(".xterm-rows > div").count()} 1`);
  await screenshot(page, "terminal");
  await enter("exit 7");
  await expect(terminal).toContainText("Exited with code 7");
  await button(page, "New session").click();
  await expect(terminal).toContainText("Connected");
  await enter("sleep 4321");
  await expect.poll(() => skein("exec -n shop -c db db-0 ps")).toContain("sleep 4321");
  await page.keyboard.press("Shift+Tab");
  await expect(button(page, "New session")).toBeFocused();

  await page.getByRole("navigation", { name: "Tabs" }).getByRole("link", { name: "Overview" }).click();
  await expect(region(page, "CPU")).toContainText(/\dm/);
  await expect.poll(() => skein("exec -n shop -c db db-0 ps")).not.toContain("sleep 4321");
  await screenshot(page, "usage");
});

test("the keyboard finds a workload, opens a dialog and changes the theme", async ({ page, open }) => {
  const activate = async (name: string) => {
    const isFocused = () =>
      page.locator(":focus").evaluateAll(([one], name) => (one?.ariaLabel ?? one?.textContent) === name, name);
    for (let presses = 0; presses < 60 && !(await isFocused()); presses++) await page.keyboard.press("Tab");
    await page.keyboard.press("Enter");
  };
  await open();
  await activate("Workloads");
  await expect(row(page, "report")).toBeVisible();
  await page.keyboard.type("/app=web");
  await expect(page.getByRole("row")).toHaveCount(2);
  await activate("web");
  await expect(button(page, "Scale")).toBeVisible();
  await activate("Scale");
  await expect(page.getByLabel("Replicas")).toBeFocused();
  await page.keyboard.press("Escape");
  await expect(button(page, "Scale")).toBeFocused();
  await activate("Switch to the dark theme");
  await page.reload();
  await expect(page.locator("html")).toHaveAttribute("data-theme", "dark");
});
