// Deploying a Compose file, and what such a file cannot reach.

import { existsSync, mkdirSync, writeFileSync } from "node:fs";
import type { Page } from "@playwright/test";
import { kubeconfig, skein } from "./cluster";
import { button, confirm, enter, expect, expectText, expectToFit, region, screenshot, test, visit } from "./fixtures";

const IMAGE = "testbed-busybox:1";
const PRIVATE = "only-on-this-machine";
const SLEEPER = { image: IMAGE, command: ["sleep", "9999"], stop_grace_period: "1s" };
const BLOG = `# A comment
x-common: &common
  image: ${IMAGE}
  command: [sleep, "9999"]
  stop_grace_period: 1s
secrets:
  token: { environment: TOKEN }
services:
  web:
    command: [httpd, -f, -h, /www]
    <<: *common
    environment:
      GREETING: \${GREETING}
      DEBUG: no
      CITY: 東京
    secrets: [{ source: token, mode: 0440 }]
    container_name: web
`;
const WORKER = "  worker: *common\n";

const originalEnvironment = process.env;
const file = (web: object, rest = {}) => JSON.stringify({ services: { web: { ...SLEEPER, ...web } }, ...rest });
const editor = (page: Page) => page.getByLabel("Compose file");
const result = (page: Page) => region(page, "Result");
const dialog = (page: Page) => page.getByRole("dialog");
const storage = (page: Page) => page.evaluate(() => JSON.stringify([sessionStorage, localStorage]));
const services = (...names: string[]) =>
  `services:\n${names.map((name) => `  ${name}: ${JSON.stringify(SLEEPER)}\n`).join("")}`;
const deployments = (stack: string) =>
  skein("get -n uploads deployments -o name").match(new RegExp(`(?<=/${stack}-).*`, "g"));

async function begin(page: Page, name: string) {
  await visit(page, "stacks");
  await button(page, "Deploy a stack").click();
  await page.getByLabel("Stack name").fill(name);
}

async function deploy(page: Page, text: string) {
  await enter(editor(page), text);
  await confirm(page, "Deploy");
}

/** Expects the dry run of Deploy to fail. Its error then stays on the page. */
async function failToDeploy(page: Page, text: string) {
  await enter(editor(page), text);
  await button(page, "Deploy").click();
  await expect(dialog(page).getByRole("alert")).toBeVisible();
  await expect(dialog(page).getByRole("button")).toHaveText(["Close"]);
  await button(page, "Close").click();
  await expect(dialog(page)).toHaveCount(0);
}

async function update(page: Page, stack: string) {
  await visit(page, `stacks/uploads/${stack}`);
  await button(page, "Update").click();
  await expect(editor(page)).toBeEditable();
}

/** Saves pictures in both themes, on a desktop and on a phone. */
async function screenshots(page: Page, name: string) {
  for (const [device, width] of Object.entries({ phone: 390, desktop: 1280 })) {
    for (const colorScheme of ["dark", "light"] as const) {
      await page.setViewportSize({ width, height: 800 });
      await page.emulateMedia({ colorScheme });
      await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
      await screenshot(page, `${name}-${device}-${colorScheme}`);
      await expectToFit(page, `${name} on a ${device}`);
    }
  }
}

/** Returns the path of a new file of this test. */
function localFile(name: string, content: string) {
  const path = test.info().outputPath(name);
  mkdirSync(test.info().outputDir, { recursive: true });
  writeFileSync(path, content, { mode: 0o700 });
  return path;
}

test.beforeAll(() => void skein("create namespace uploads"));
test.afterAll(() => void skein("delete namespace uploads"));
test.afterEach(() => void (process.env = originalEnvironment));

test("a stack is deployed as by the command, and updated", async ({ page, open }) => {
  const variables = { GREETING: 'a "b" $c \\n \\$d \\" #e \\', TOKEN: "swordfish" };
  const path = localFile("compose.yaml", BLOG + WORKER);
  await open("--namespace", "uploads");
  await begin(page, "blog");
  await page.locator("input[type=file]").setInputFiles(path);
  await page.getByLabel("Variables").fill(`GREETING='${variables.GREETING}'\nTOKEN=${variables.TOKEN}`);

  await button(page, "Dry run").click();
  await expect(result(page)).toContainText(/dry run succeeded.*blog-web created \(dry run\)/);
  expect(skein("stack ls -n uploads")).not.toContain("blog");
  expect(await storage(page)).not.toContain(variables.TOKEN);

  await confirm(page, "Deploy");
  await expect(result(page)).toContainText(/Deployed blog.*blog-web created/);
  await screenshot(page, "stack-deployed");
  await expectToFit(page, "deployed");

  process.env = { ...process.env, ...variables };
  const generations = () => skein("get -n uploads deployments -o jsonpath={.items[*].metadata.generation}");
  const before = generations();
  expect(skein(`stack deploy -n uploads -c ${path} blog`)).toContain("blog-token unchanged");
  expect(generations()).toBe(before);

  await result(page).getByRole("link", { name: "blog" }).click();
  await button(page, "Update").click();
  await expect(page.getByRole("main")).toContainText(/Enter the whole Compose file.*command line/);
  await expectText(editor(page), "");
  await screenshot(page, "stack-not-stored");

  await page.getByLabel("Variables").fill("GREETING=changed\nTOKEN=swordfish");
  await enter(editor(page), BLOG);
  await button(page, "Deploy").click();
  await expect(region(page, "Plan")).toContainText(/blog-worker deleted.*blog-web changed.*its pods restart/);
  await screenshots(page, "stack-deletion");
  await button(page, "Delete worker and deploy").click();
  await expect(result(page)).toContainText(/Deployed blog.*blog-worker deleted.*blog-web configured/);
  await expectText(editor(page), BLOG);

  await page.setViewportSize({ width: 390, height: 800 });
  await screenshot(page, "stack-updated-phone");
  await expectToFit(page, "updated");
  skein("stack rm -n uploads blog");
});

test("the editor highlights YAML, and works with the keyboard", async ({ page, open }) => {
  const colorOf = (text: string) =>
    editor(page)
      .getByText(text, { exact: true })
      .first()
      .evaluate((token) => getComputedStyle(token).color);
  await open("--namespace", "uploads");
  await begin(page, "typed");
  await expect(editor(page)).toContainText("Paste the stack's whole Compose file");

  await button(page, "Open file…").focus();
  await page.keyboard.press("Tab");
  await page.keyboard.type('# Typed\nservices:\n  web: "quoted"\ndb: plain');
  await expectText(editor(page), '# Typed\nservices:\n  web: "quoted"\n  db: plain');
  await expect(region(page, "Editor")).toContainText("Line 4");
  await page.keyboard.press("Tab");
  await expect(page.getByLabel("Variables")).toBeFocused();
  await page.keyboard.press("Shift+Tab");
  await page.keyboard.press("ArrowUp");
  await expect(region(page, "Editor")).toContainText("Line 3");

  await editor(page).getByText("web").dblclick();
  await page.keyboard.type("api");
  await expectText(editor(page), '# Typed\nservices:\n  api: "quoted"\n  db: plain');

  const light = await Promise.all(["# Typed", "services", '"quoted"'].map(colorOf));
  expect(new Set(light).size).toBe(3);
  await page.emulateMedia({ colorScheme: "dark" });
  await expect.poll(() => colorOf("services")).not.toBe(light[1]);

  await page.locator("input[type=file]").setInputFiles(localFile("long.yaml", `${"# Filler\r\n".repeat(5000)}needle:`));
  await expect(editor(page)).toContainText("Filler");
  await page.keyboard.press("Control+f");
  await page.keyboard.type("needle\n");
  await expect(region(page, "Editor")).toContainText("Line 5001");
  await screenshot(page, "stack-search");
  await page.keyboard.press("Escape");
  await page.keyboard.press("Control+z");
  await expect(editor(page)).toContainText("# Typed");

  // The request is never answered.
  await page.route("**/console/stacks/*", () => {});
  await button(page, "Deploy").click();
  await expect(dialog(page).getByRole("button", { name: "Deploy" })).toBeDisabled();
  await page.keyboard.press("Escape");
  await expect(editor(page)).not.toBeEditable();
  await editor(page).pressSequentially("ignored\n");
  await expectText(editor(page), '# Typed\nservices:\n  api: "quoted"\n  db: plain');
});

test("a deploy deletes only the services that the user has confirmed", async ({ page, open }) => {
  const deployByCommand = (...names: string[]) => skein("stack deploy -n uploads -c - trio", services(...names));
  deployByCommand("web", "db");
  await open("--namespace", "uploads");
  await update(page, "trio");
  await enter(editor(page), services("web", "api"));

  await button(page, "Deploy").click();
  await expect(dialog(page).getByRole("alert")).toContainText("deletes the service db,");
  await expect(region(page, "Plan")).toContainText(/trio-db deleted.*trio-api created/);
  await expect(button(page, "Delete db and deploy")).toHaveClass(/danger/);
  // The focus is on Cancel.
  await page.keyboard.press("Enter");
  await expect(dialog(page)).toHaveCount(0);
  expect(deployments("trio")).toEqual(["db", "web"]);

  await button(page, "Deploy").click();
  await expect(button(page, "Delete db and deploy")).toBeEnabled();
  deployByCommand("web", "db", "cache");
  await button(page, "Delete db and deploy").click();
  await expect(result(page).getByRole("alert")).toContainText("cache");
  await screenshot(page, "stack-unconfirmed");
  expect(deployments("trio")).toEqual(["cache", "db", "web"]);

  await button(page, "Deploy").click();
  await expect(dialog(page).getByRole("alert")).toContainText("deletes the services cache, db,");
  await button(page, "Delete 2 services and deploy").click();
  await expect(result(page)).toContainText("Deployed trio");
  expect(deployments("trio")).toEqual(["api", "web"]);
  skein("stack rm -n uploads trio");
});

test("an update starts from the stored file, unless there is an unsent draft", async ({ page, open }) => {
  const variables = "GREETING=grüezi\nTOKEN=swordfish";
  await open("--namespace", "uploads");
  await begin(page, "my_blog");
  await page.getByLabel("Variables").fill(variables);
  await deploy(page, BLOG);
  await expect(result(page)).toContainText("Deployed my_blog");

  await update(page, "my_blog");
  await editor(page).press("Control+z");
  await expectText(editor(page), BLOG);
  await expect(page.getByLabel("Variables")).toHaveValue(variables);
  await screenshots(page, "stack-editor");
  await button(page, "Dry run").click();
  await expect(result(page)).toContainText(/dry run succeeded.*my-blog-web unchanged/);
  expect(await storage(page)).not.toMatch(/httpd|swordfish/);

  // Its Secret would have the same name.
  await visit(page, "stacks/uploads/my-blog/update");
  await expect(page.getByRole("main")).toContainText("None is stored");
  await update(page, "my_blog");

  await editor(page).press("Control+a");
  await editor(page).press("Delete");
  await expectText(editor(page), "");
  await button(page, "Discard draft").click();
  await expectText(editor(page), BLOG);

  await enter(editor(page), BLOG + WORKER);
  await page.reload();
  await expect(region(page, "Editor")).toContainText("Unsent draft");
  await expectText(editor(page), BLOG + WORKER);
  await expect(page.getByLabel("Variables")).toHaveValue(variables);
  await confirm(page, "Deploy");
  await expect(result(page)).toContainText("Deployed my_blog");
  await expectText(editor(page), BLOG + WORKER);
  expect(await storage(page)).not.toMatch(/httpd|swordfish/);

  // The draft was sent, so it does not come back.
  skein("stack deploy -n uploads -c - my_blog", services("web", "worker"));
  await update(page, "my_blog");
  await expectText(editor(page), "");
  await expect(page.getByLabel("Variables")).toHaveValue("");
  skein("stack rm -n uploads my_blog");
});

test("a user who may not read Secrets does not get the stored file", async ({ page, open }) => {
  await open("--namespace", "uploads");
  await begin(page, "hidden");
  await page.getByLabel("Variables").fill("TOKEN=swordfish");
  await deploy(page, file({}));
  await expect(result(page)).toContainText("Deployed hidden");
  expect(skein("get -n uploads secrets -o name")).toContain("hidden.compose-file");

  skein("user add vera --no-password");
  skein("create rolebinding -n uploads vera --clusterrole=view --user=vera");
  await open("--kubeconfig", kubeconfig("host1", "--user", "vera", "--default-namespace", "uploads"));
  await visit(page, "stacks/uploads/hidden/update");
  await expect(page.getByRole("main")).toContainText(/whole Compose file.*permission to read the stack's Secrets/);
  await expectText(editor(page), "");
  await expect(page.getByLabel("Variables")).toHaveValue("");
  skein("stack rm -n uploads hidden");
});

test("errors are shown as text, and the file is kept", async ({ page, open }) => {
  await open("--namespace", "uploads");
  await begin(page, "--help");
  await failToDeploy(page, file({}));
  await expect(page.getByRole("alert")).toContainText("Invalid stack name");

  await page.getByLabel("Stack name").fill("faulty");
  await failToDeploy(page, "services:\n  web: {}\n  web: {}");
  await expect(page.getByRole("alert")).toContainText("Line 3 of the file");

  const text = file({ "<b>bold</b>": 1 });
  await failToDeploy(page, text);
  await expect(page.getByRole("alert")).toContainText(/Compose could not read the file.*<b>bold<\/b>/);
  await button(page, "Deploy").click();
  await expect(dialog(page).getByRole("alert")).toContainText("<b>bold</b>");
  await screenshot(page, "stack-error");

  await page.reload();
  await page.locator("input[type=file]").setInputFiles(localFile("large.yaml", "#".repeat(2 << 20)));
  await expect(page.getByRole("alert")).toContainText("larger than 1 MiB");
  await expectText(editor(page), text);
});

test("a file cannot use the files or the environment of the console", async ({ page, open }) => {
  const path = localFile("private.env", `FROM_FILE=${PRIVATE}`);
  process.env = { ...process.env, PRIVATE, COMPOSE_ENV_FILES: path };
  await open("--namespace", "uploads");
  await begin(page, "local");

  for (const [cause, text] of Object.entries({
    "remove include": file({}, { include: [path] }),
    "web.label_file": file({ label_file: path }),
    "web.extends.file": file({ extends: { file: path, service: "web" } }),
    "secrets.a.file": file({ secrets: ["a"] }, { secrets: { a: { file: path } } }),
    "secrets.a: variable PRIVATE": file({ secrets: ["a"] }, { secrets: { a: { environment: "PRIVATE" } } }),
    "configs.a.file": file({ configs: ["a"] }, { configs: { a: { file: path } } }),
    "configs.a: variable PRIVATE": file({ configs: ["a"] }, { configs: { a: { environment: "PRIVATE" } } }),
    "mount of ../site": file({ volumes: ["../site:/www"] }),
    "mount of ~/site": file({ volumes: ["~/site:/www"] }),
    "web.build, services.web.env_file": file({ build: ".", env_file: path }),
  })) {
    await failToDeploy(page, text);
    await expect(page.getByRole("alert")).toContainText(cause, { ignoreCase: true });
    await expect(page.getByRole("alert")).toContainText("skein stack deploy");
  }
  await screenshot(page, "stack-refused");

  await page.getByLabel("Variables").fill("COMPOSE_PROFILES=extra");
  await deploy(page, file({ profiles: ["extra"], environment: ["PRIVATE", "ALL=[$PRIVATE$FROM_FILE$HOME$PATH]"] }));
  await expect(result(page)).toContainText(/Deployed.*"PRIVATE" variable is not set.*PRIVATE has no value/);
  await screenshot(page, "stack-warnings");

  const stored = skein("get -n uploads deployment/local-web -o json");
  expect(stored).toContain('"value": "[]"');
  expect(stored).not.toContain(PRIVATE);
  skein("stack rm -n uploads local");
});

test("a pull does not use the registry logins of the console's machine", async ({ page, open }) => {
  const directory = test.info().outputDir;
  const helper = localFile("docker-credential-mock", '#!/bin/sh\ntouch "$0.called"\nexit 1\n');
  localFile("config.json", JSON.stringify({ credsStore: "mock" }));
  process.env = { ...process.env, DOCKER_CONFIG: directory, PATH: `${directory}:${process.env.PATH}` };

  // Nothing listens on this port of the node.
  const text = file({ image: "127.0.0.1:9/private:1" });
  await open("--namespace", "uploads");
  await begin(page, "private");
  await deploy(page, text);
  await expect(page.getByRole("alert")).toContainText("does not use your registry logins");
  expect(existsSync(`${helper}.called`)).toBe(false);

  expect(() => skein("stack deploy -n uploads -c - private", text)).toThrow();
  expect(existsSync(`${helper}.called`)).toBe(true);
});

test("a deploy has only the user's rights", async ({ page, open }) => {
  skein("network create uploads");
  skein("annotate namespace uploads skein.dev/network=uploads");
  skein("user add omar --no-password");
  skein("create rolebinding -n uploads omar --clusterrole=edit --user=omar");
  await open("--kubeconfig", kubeconfig("host1", "--user", "omar", "--default-namespace", "uploads"));
  await begin(page, "own");
  await deploy(page, file({}));
  await expect(result(page)).toContainText(/Deployed own.*you may not create networks/);

  skein("delete rolebinding -n uploads omar");
  await failToDeploy(page, file({}));
  await expect(page.getByRole("alert")).toContainText(/omar.*cannot/);

  await page.reload();
  await expect(page.getByRole("main")).toContainText("You do not have permission to deploy stacks");
  skein("stack rm -n uploads own");
});
