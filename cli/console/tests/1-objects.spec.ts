// Objects of any kind: editing, deletion, Secrets, routes, certificates, stacks and notifications.

import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { networkInterfaces } from "node:os";
import type { Page } from "@playwright/test";
import { PAYMENTS, skein } from "./cluster";
import { button, confirm, expect, expectToFit, region, row, screenshot, test, visit } from "./fixtures";

const GATEWAY_API = "gateway.networking.k8s.io";

const apply = (object: object) => skein("apply -n objects -f -", JSON.stringify(object));
const get = (object: string, path: string) => skein(`get -n objects ${object} -o jsonpath={${path}}`);

async function edit(page: Page, from: string, to: string) {
  await button(page, "Edit").click();
  const manifest = page.getByLabel("Manifest");
  await manifest.fill((await manifest.inputValue()).replace(from, to));
}

function gatewayDefinition(kind: string, plural: string, scope = "Namespaced") {
  const schema = { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } };
  const versions = [{ name: "v1", served: true, storage: true, schema, subresources: { status: {} } }];
  const annotations = { "api-approved.kubernetes.io": "unapproved, for tests" };
  return {
    apiVersion: "apiextensions.k8s.io/v1",
    kind: "CustomResourceDefinition",
    metadata: { name: `${plural}.${GATEWAY_API}`, annotations },
    spec: { group: GATEWAY_API, scope, names: { kind, plural }, versions },
  };
}

test.beforeAll(() => void skein("create namespace objects"));
test.afterAll(() => void skein("delete namespace objects"));

test("a custom object is edited without losing its status or another change, and deleted", async ({ page, open }) => {
  const object = "services.example.org/gadget";
  const metadata = { name: "gadget", finalizers: ["example.org/cleanup"] };
  apply({ apiVersion: "example.org/v1", kind: "Service", metadata, spec: { size: 1 }, status: { phase: "Up" } });
  await open();
  await visit(page, "services.example.org/objects/gadget/yaml");

  await edit(page, "size: 1", "size: 2");
  skein(`patch -n objects ${object} -p {"spec":{"note":"theirs"}}`);
  await button(page, "Save").click();
  await expect(page.getByRole("alert")).toContainText("has changed since you began editing");
  await screenshot(page, "edit-conflict");
  await button(page, "Cancel").click();
  await expect(region(page, "YAML")).toContainText("theirs");
  await edit(page, "size: 1", "size: 2");
  await button(page, "Save").click();
  await expect.poll(() => get(object, ".spec.size")).toBe("2");
  expect([get(object, ".spec.note"), get(object, ".status.phase")]).toEqual(["theirs", "Up"]);

  await confirm(page, "Delete");
  await expect(page.getByRole("main")).toContainText("waits for example.org/cleanup");
  skein(`patch -n objects ${object} -p {"metadata":{"finalizers":null}}`);
  await expect(page.getByRole("main")).toContainText("This Service was deleted");
});

test("a custom object's problem is not taken for that of its built-in namesake", async ({ page, open }) => {
  const conditions = [
    {
      type: "Ready",
      status: "False",
      reason: "Jammed",
      message: "the gears are jammed",
      lastTransitionTime: "2020-01-01T00:00:00Z",
    },
  ];
  apply({ apiVersion: "example.org/v1", kind: "Service", metadata: { name: "mill" }, status: { conditions } });
  await open("--namespace", "objects");
  await expect(page.getByRole("link", { name: "Service objects/mill" })).toHaveAttribute(
    "href",
    "#/services.example.org/objects/mill",
  );
  await visit(page, "services.example.org");
  await expect(row(page, "mill")).toContainText("the gears are jammed");
  await page.getByRole("link", { name: "mill" }).click();
  await expect(region(page, "Cause")).toContainText("the gears are jammed");
  await screenshot(page, "custom-problem");
  skein("delete -n objects services.example.org mill");
});

test("a built-in kind without a page is found, edited and deleted", async ({ page, open }) => {
  const name = "example:node reader";
  const rules = [{ apiGroups: [""], resources: ["nodes"], verbs: ["get"] }];
  apply({ apiVersion: "rbac.authorization.k8s.io/v1", kind: "ClusterRole", metadata: { name }, rules });
  await open();
  await page.getByRole("link", { name: "All kinds" }).click();
  await page.getByRole("searchbox").fill("clusterrole");
  await page.getByRole("link", { name: "ClusterRole", exact: true }).click();
  await page.getByRole("searchbox").fill("example:");
  await page.getByRole("link", { name }).click();
  await page.getByRole("link", { name: "YAML", exact: true }).click();

  await edit(page, "- get", "- list");
  await button(page, "Save").click();
  await expect(region(page, "YAML").locator("pre")).toContainText("- list");
  await confirm(page, "Delete");
  await expect(page.getByRole("main")).toContainText("This ClusterRole was deleted");
  expect(skein("get clusterroles -o name")).not.toContain(name);
});

test("a Deployment is deleted with its pods, and a namespace only after typing its name", async ({ page, open }) => {
  skein("create namespace doomed");
  skein("create deployment -n doomed brief --image testbed-busybox:1 -- sleep 9999");
  await open();
  await visit(page, "deployments/doomed/brief");
  await expect(row(page, "Running")).toHaveCount(1);
  await confirm(page, "Delete");
  await expect.poll(() => skein("get -n doomed deployments,replicasets -o name")).toBe("");

  const dialog = page.getByRole("dialog");
  await visit(page, "namespaces/-/doomed");
  await button(page, "Delete").click();
  await dialog.getByRole("textbox").fill("other");
  await dialog.getByRole("button", { name: "Delete" }).click();
  await expect(dialog).toContainText("Type doomed to confirm");
  await screenshot(page, "delete-namespace");
  expect(get("namespace/doomed", ".status.phase")).toBe("Active");
  await dialog.getByRole("textbox").fill("doomed");
  await dialog.getByRole("button", { name: "Delete" }).click();
  await expect.poll(() => skein("get namespaces -o name"), { timeout: 90_000 }).not.toContain("doomed");
});

test("a deletion names who needs the object", async ({ page, open }) => {
  const container = { name: "c", image: "testbed-busybox:1", envFrom: [{ configMapRef: { name: "needed" } }] };
  const template = { metadata: { labels: { app: "parked" } }, spec: { containers: [container] } };
  const spec = { replicas: 0, selector: { matchLabels: { app: "parked" } }, template };
  apply({ apiVersion: "v1", kind: "ConfigMap", metadata: { name: "needed" } });
  apply({ apiVersion: "apps/v1", kind: "Deployment", metadata: { name: "parked" }, spec });

  await open();
  await visit(page, "configmaps/objects/needed");
  await button(page, "Delete").click();
  await expect(page.getByRole("dialog")).toContainText("It is needed by deployment objects/parked.");
  await screenshot(page, "delete-needed");
  skein("delete -n objects deployment parked");
});

test("a Secret's values are shown only on request, and never stored in the browser", async ({ page, open }) => {
  const anyForm = new RegExp(`swordfish|${btoa("swordfish")}`);
  apply({ apiVersion: "v1", kind: "Secret", metadata: { name: "login" }, stringData: { password: "swordfish" } });
  await open("--namespace", "objects");
  await visit(page, "secrets");
  await page.getByRole("link", { name: "login" }).click();
  for (const tab of ["YAML", "Overview"]) {
    await page.getByRole("navigation", { name: "Tabs" }).getByRole("link", { name: tab }).click();
    await expect(page.getByRole("main")).toContainText("The values are hidden");
    expect(await page.content()).not.toMatch(anyForm);
  }

  await button(page, "Show values").click();
  await expect(region(page, "password")).toContainText("swordfish");
  await screenshot(page, "secret-shown");
  await page.getByRole("link", { name: "YAML", exact: true }).click();
  await edit(page, "\ntype: Opaque", "\ntype: Opaque\nstringData: { password: changed }");
  await screenshot(page, "secret-edit");
  expect(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage]))).not.toMatch(anyForm);
  await button(page, "Save").click();
  await expect.poll(() => atob(get("secret/login", ".data.password"))).toBe("changed");

  await visit(page, `secrets/${PAYMENTS}/database-credentials`);
  await expect(page.getByRole("main")).toContainText("The values are hidden");
});

test("routes are listed beside Ingresses, and found by their hosts", async ({ page, open }) => {
  const items = [
    gatewayDefinition("GatewayClass", "gatewayclasses", "Cluster"),
    gatewayDefinition("Gateway", "gateways"),
    gatewayDefinition("HTTPRoute", "httproutes"),
  ];
  const definitions = JSON.stringify({ apiVersion: "v1", kind: "List", items });
  const create = (kind: string, name: string, spec: object) =>
    expect(() => apply({ apiVersion: `${GATEWAY_API}/v1`, kind, metadata: { name }, spec })).toPass();
  skein("apply -f -", definitions);
  await create("Gateway", "edge", {
    gatewayClassName: "skein",
    listeners: [{ name: "http", port: 80, protocol: "HTTP" }],
  });
  await create("HTTPRoute", "blog", {
    parentRefs: [{ name: "edge" }],
    hostnames: ["journal.example.org"],
    rules: [{ backendRefs: [{ name: "absent", port: 80 }] }],
  });

  await open();
  await visit(page, "ingresses");
  await expect(row(page, "storefront")).toBeVisible();
  await expect(row(page, "blog")).toContainText(/HTTPRoute.*Failing.*journal.example.org.*absent.*edge/);
  await screenshot(page, "routes");
  await expectToFit(page, "routes");

  await page.keyboard.press("Control+k");
  await page.getByRole("combobox", { name: "Search" }).fill("journal.example");
  await expect(page.getByRole("listbox").getByRole("option")).toHaveText([/^HTTPRoute blog/]);
  await page.keyboard.press("Enter");
  await expect(region(page, "Cause")).toContainText("absent");
  await screenshot(page, "route");
  await page.getByRole("link", { name: "edge" }).click();
  await expect(page.getByRole("heading", { name: "edge" })).toBeVisible();
  skein("delete -f -", definitions);
});

test("certificates are listed with their names and Secrets", async ({ page, open }) => {
  const apiVersion = "cert-manager.io/v1";
  const certificate = (name: string, issuer: string) => ({
    apiVersion,
    kind: "Certificate",
    metadata: { name },
    spec: { secretName: `${name}-tls`, dnsNames: [`${name}.example.org`], issuerRef: { name: issuer } },
  });
  apply({ apiVersion, kind: "Issuer", metadata: { name: "own" }, spec: { selfSigned: {} } });
  apply(certificate("issued", "own"));
  apply(certificate("orphan", "absent"));

  await open("--namespace", "objects");
  await visit(page, "certificates");
  await expect(row(page, "issued.example.org")).toContainText(/Ready.*own.*issued-tls.*\d{4}-\d\d-\d\d/);
  await expect(row(page, "orphan.example.org").locator(".badge.good")).toHaveCount(0);
  await expect(region(page, "TLS Secrets")).toContainText("issued-tls");
  await screenshot(page, "certificates");
  await page.getByRole("link", { name: "orphan", exact: true }).click();
  await expect(page.getByRole("main")).toContainText("absent");
});

test("a stack shows the command's ports, and is removed without its volumes", async ({ page, open }) => {
  const web = {
    image: "testbed-busybox:1",
    command: ["httpd", "-f", "-p", "80", "-h", "/www"],
    ports: ["30881:80"],
    volumes: ["data:/data"],
    stop_grace_period: "1s",
  };
  skein("stack deploy -n objects -c - brief", JSON.stringify({ services: { web }, volumes: { data: {} } }));
  expect(skein("stack services -n objects brief")).toContain("*:30881->80/tcp");
  await open();
  await visit(page, "stacks/objects/brief");
  await expect(region(page, "Services")).toContainText("*:30881->80/tcp");

  await confirm(page, "Remove");
  await expect(region(page, "Removed")).toContainText(/deleted.*volume .*data kept/);
  await screenshot(page, "stack-removed");
  expect(skein("stack ls -n objects")).not.toContain("brief");
});

test("receivers of notifications are listed without their secret URLs", async ({ page, open }) => {
  const address = Object.values(networkInterfaces())
    .flat()
    .find((one) => one?.family === "IPv4" && !one.internal)?.address;
  const receiver = createServer((_, response) => response.end())
    .listen(0, address)
    .unref();
  await once(receiver, "listening");
  const origin = `http://${address}:${(receiver.address() as AddressInfo).port}`;
  skein(`notifications add chat ${origin}/secret-path --format slack`);

  await open();
  await visit(page, "notifications");
  await expect(row(page, "chat")).toContainText(`${origin}slack`);
  await expect(page.getByRole("main")).not.toContainText("secret-path");
  await screenshot(page, "notifications");
  skein("notifications rm chat");
  receiver.close();
});
