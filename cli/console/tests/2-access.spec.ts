// Signing in, the server's checks, and a user with few permissions.

import { type OutgoingHttpHeaders, request } from "node:http";
import { kubeconfig, skein } from "./cluster";
import { button, connection, expect, region, row, screenshot, test, visit } from "./fixtures";

/** Sends the path and the headers as they are, which a browser would not. */
function status(origin: string, line: string, headers: OutgoingHttpHeaders) {
  const [method, path] = line.split(" ");
  return new Promise<number | undefined>((resolve, reject) => {
    const sent = request(origin, { method, path, headers, agent: false }).on("error", reject);
    for (const event of ["response", "upgrade"] as const) {
      sent.on(event, (response: { statusCode?: number; destroy: () => void }) => {
        resolve(response.statusCode);
        response.destroy();
      });
    }
    sent.end();
  });
}

test("a link works once, and the session uses no cookie", async ({ page, context, browser, open }) => {
  const { origin, links } = await open();
  expect(page.url()).toBe(`${origin}/#/`);
  expect(await context.cookies()).toEqual([]);
  const tab = await context.newPage();
  await tab.goto(`${origin}/#/nodes`);
  await expect(row(tab, "host1")).toBeVisible();

  const other = await browser.newPage();
  await other.goto(links[0] ?? "");
  await expect(other.getByRole("heading")).toHaveText("Sign in with a new link");
  await screenshot(other, "signed-out");
  await other.goto(links[1] ?? "");
  await expect(other.getByRole("article", { name: "host" })).toHaveCount(3);
  await other.close();
});

test("the server checks the session, the host, the origin and the route", async ({ page, open }) => {
  const { origin } = await open();
  const { token } = JSON.parse(await page.evaluate(() => localStorage.getItem("session") ?? "")) as { token: string };
  const own = { Origin: origin, Authorization: `Bearer ${token}` };
  const socket = {
    Origin: origin,
    Connection: "Upgrade",
    Upgrade: "websocket",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
    "Sec-WebSocket-Protocol": `skein, skein.session.${token}`,
  };
  const cases: [number, string, OutgoingHttpHeaders][] = [
    [200, "GET /api/v1/pods", own],
    [200, "GET /api/v1/pods", { ...own, "Impersonate-User": "nobody" }],
    [401, "GET /api/v1/pods", {}],
    [401, "POST /session", own],
    [403, "GET /", { Host: "example.org" }],
    [403, "GET /api/v1/pods", { ...own, Origin: "http://127.0.0.1:1" }],
    [403, "DELETE /api/v1/namespaces/shop/pods/db-0", { Authorization: own.Authorization }],
    [101, "GET /api/v1/pods?watch=true", socket],
    [403, "GET /api/v1/pods?watch=true", { ...socket, Origin: "http://127.0.0.1:1" }],
    [401, "GET /api/v1/pods?watch=true", { ...socket, "Sec-WebSocket-Protocol": "skein" }],
    [404, "GET /api/v1/namespaces/shop/services/web/proxy/", own],
    [404, "GET /api/v1/namespaces/shop/services/web/%70roxy/", own],
    [404, "GET /api/v1/namespaces/shop/services/web/proxy/", socket],
    [404, "GET /skein/v1/kubeconfig", own],
    [404, "GET /skein/v1/backup", own],
    [404, "GET /apis/skein.dev/v1/users", own],
    [404, "POST /skein/v1/tokens", own],
    [401, "DELETE /console/stacks/shop/web", { Origin: origin }],
    [401, "POST /console/apply/shop", { Origin: origin }],
    [403, "POST /console/drains/host1", { ...own, Origin: "http://127.0.0.1:1" }],
    [400, "POST /console/drains/host1?timeout=1", own],
  ];
  for (const [expected, line, headers] of cases) {
    expect(await status(origin, line, headers), `${line} ${JSON.stringify(headers)}`).toBe(expected);
  }
  const policy = (await page.request.get(origin)).headers()["content-security-policy"];
  expect(policy).toMatch(/^default-src 'none'; script-src 'self';/);
  expect(policy).not.toContain("unsafe");
  expect(await (await page.request.get(`${origin}/licenses.txt`)).text()).toMatch(
    /@codemirror\/view .*@xterm\/xterm .*preact .*uplot /s,
  );
});

test("a viewer of one namespace gets a usable console, until the credential is revoked", async ({ page, open }) => {
  skein("user add jane --no-password");
  skein("create rolebinding jane --clusterrole=view --user=jane -n shop");
  await open("--kubeconfig", kubeconfig("host1", "--user", "jane", "--default-namespace", "shop"));
  await expect(page.getByRole("banner")).toContainText("jane");
  await expect(page.getByLabel("Namespace")).toHaveValue("shop");
  await expect(region(page, "Cluster map")).toContainText(/permission to list nodes.*db-0/);
  await expect(connection(page)).toHaveText("Live");
  await screenshot(page, "viewer");
  for (const [path, text] of Object.entries({
    nodes: "You do not have permission to list nodes.",
    images: "You do not have permission to list images.",
    volumes: /data-db-0.*permission to list persistentvolumes/,
    "pods/default/mailer": "permission to list pods in the namespace default",
    "pods/shop/db-0": /\d [KM]iB/,
    "pods/shop/db-0/logs": "checkpoint",
    "pods/shop/db-0/terminal": "You do not have permission to run commands",
    problems: "No problems",
    secrets: "You do not have permission to list secrets",
    "stacks/shop/any/update": "You do not have permission to read the stack's Secrets",
    notifications: "You do not have permission to see notifications.",
    backups: "You do not have permission to see backups.",
    apply: "You do not have permission to change objects in the namespace shop.",
    "statefulsets/shop/db/logs": "checkpoint",
    "deployments/shop/web": "6 total",
  })) {
    await visit(page, path);
    await expect(page.getByRole("main")).toContainText(text);
  }
  await expect(button(page, "Scale")).toBeDisabled();
  await expect(button(page, "Delete")).toBeDisabled();
  await visit(page, "services/shop/web/yaml");
  await expect(button(page, "Edit")).toBeDisabled();
  await visit(page, "configmaps/shop/kube-root-ca.crt");
  await expect(button(page, "Edit")).toBeDisabled();
  await button(page, "Search").click();
  await page.keyboard.type("storefront");
  await expect(page.getByRole("dialog")).toContainText(/Ingress storefront.*Searches the namespace shop/);
  await page.keyboard.press("Escape");

  const rules = [{ apiGroups: [""], resources: ["nodes"], verbs: ["get", "list", "watch"] }];
  const role = { apiVersion: "rbac.authorization.k8s.io/v1", kind: "ClusterRole", metadata: { name: "node-reader" } };
  skein("apply -f -", JSON.stringify({ ...role, rules }));
  skein("create clusterrolebinding jane --clusterrole=node-reader --user=jane");
  await visit(page, "nodes/-/host1");
  await expect(button(page, "Cordon")).toBeDisabled();
  await expect(button(page, "Drain")).toBeDisabled();
  skein("credential revoke --user jane");
  await expect(page.getByRole("alert")).toContainText("revoked");
});

test("the page says when its console has stopped", async ({ page, open }) => {
  const { stop } = await open("--namespace", "shop");
  await expect(page.getByLabel("Namespace")).toHaveValue("shop");
  stop();
  await expect(page.getByRole("alert")).toContainText("'skein console' does not respond");
});
