// Deploying a Compose file, and what such a file cannot reach.

import { existsSync, mkdirSync, writeFileSync } from "node:fs";
import type { Page } from "@playwright/test";
import { kubeconfig, skein } from "./cluster";
import { button, confirm, expect, expectToFit, region, screenshot, test, visit } from "./fixtures";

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

async function begin(page: Page, name: string) {
  await visit(page, "stacks");
  await button(page, "Deploy a stack").click();
  await page.getByLabel("Stack name").fill(name);
}

async function deploy(page: Page, text: string) {
  await editor(page).fill(text);
  await confirm(page, "Deploy");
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
  await expect(result(page)).toContainText(/dry run succeeded.*blog-web \(dry run\)/);
  expect(skein("stack ls -n uploads")).not.toContain("blog");
  expect(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage]))).not.toContain(variables.TOKEN);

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
  await page.getByLabel("Variables").fill("GREETING=changed\nTOKEN=swordfish");
  await deploy(page, BLOG);
  await expect(result(page)).toContainText(/Deployed blog.*blog-worker deleted.*blog-web configured/);

  await page.setViewportSize({ width: 390, height: 800 });
  await screenshot(page, "stack-updated-phone");
  await expectToFit(page, "updated");
  skein("stack rm -n uploads blog");
});

test("errors are shown as text, and the file is kept", async ({ page, open }) => {
  await open("--namespace", "uploads");
  await begin(page, "--help");
  await deploy(page, file({}));
  await expect(page.getByRole("alert")).toContainText("Invalid stack name");

  await page.getByLabel("Stack name").fill("faulty");
  await deploy(page, "services:\n  web: {}\n  web: {}");
  await expect(page.getByRole("alert")).toContainText("Line 3 of the file");

  const text = file({ "<b>bold</b>": 1 });
  await deploy(page, text);
  await expect(page.getByRole("alert")).toContainText(/Compose could not read the file.*<b>bold<\/b>/);
  await screenshot(page, "stack-error");

  await page.reload();
  await page.locator("input[type=file]").setInputFiles(localFile("large.yaml", "#".repeat(2 << 20)));
  await expect(page.getByRole("alert")).toContainText("larger than 1 MiB");
  await expect(editor(page)).toHaveValue(text);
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
    await deploy(page, text);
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
  await confirm(page, "Deploy");
  await expect(page.getByRole("alert")).toContainText(/omar.*cannot/);

  await page.reload();
  await expect(page.getByRole("main")).toContainText("You do not have permission to deploy stacks");
  skein("stack rm -n uploads own");
});
