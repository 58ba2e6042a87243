// Runs `skein console` for a test, and fails the test if its page breaks the content security policy or throws.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { test as base, expect, type Locator, type Page } from "@playwright/test";
import { SKEIN, SOCKET } from "./cluster";

export { expect };

export interface Console {
  origin: string;
  /** The login links that it has printed. */
  links: string[];
  stop: () => void;
}

interface Fixtures {
  /** Starts a console with these flags. */
  serve: (...flags: string[]) => Promise<Console>;
  /** Also signs in. */
  open: (...flags: string[]) => Promise<Console>;
}

export const test = base.extend<Fixtures>({
  serve: async ({ page }, use) => {
    const [consoles, faults]: [Console[], string[]] = [[], []];
    page.on("pageerror", (error) => faults.push(String(error.stack)));
    page.on(
      "console",
      (message) => /Content.Security.Policy|Trusted/i.test(message.text()) && faults.push(message.text()),
    );
    page.on("request", (request) => new URL(request.url()).hostname !== "127.0.0.1" && faults.push(request.url()));
    await use(async (...flags) => {
      const target = flags.includes("--kubeconfig") || flags.includes("--socket") ? [] : ["--socket", SOCKET];
      const child = spawn(SKEIN, ["console", ...target, ...flags], { stdio: ["ignore", "pipe", "inherit"] });
      const started: Console = { origin: "", links: [], stop: () => child.kill() };
      consoles.push(started);
      const lines = createInterface(child.stdout).on("line", (line) =>
        started.links.push(...(/http:\S+/.exec(line) ?? [])),
      );
      await Promise.race([once(lines, "line"), once(child, "exit")]);
      started.origin = new URL(started.links[0] ?? "").origin;
      return started;
    });
    consoles.forEach(({ stop }) => stop());
    expect(faults).toEqual([]);
  },
  open: async ({ page, serve }, use) => {
    await use(async (...flags) => {
      const started = await serve(...flags);
      await page.goto(started.links[0] ?? "");
      await expect(page.getByRole("heading", { name: "Overview" })).toBeVisible();
      return started;
    });
  },
});

export const visit = (page: Page, path: string) => page.goto(new URL(`/#/${path}`, page.url()).href);
export const region = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
export const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
export const row = (page: Page, text: string | RegExp) => page.getByRole("row").filter({ hasText: text });
export const connection = (page: Page) => page.getByRole("status", { name: "Connection" });

/** Starts an action, and confirms it in its dialog. */
export async function confirm(page: Page, name: string) {
  await button(page, name).click();
  await page.getByRole("dialog").getByRole("button", { name }).click();
  await expect(page.getByRole("dialog")).toHaveCount(0);
}

/** Replaces a YamlEditor's text. With `fill`, the text could arrive before the editor has noticed the selection. */
export async function enter(editor: Locator, text: string) {
  await expect(editor).toBeEditable();
  await editor.press("ControlOrMeta+a");
  await editor.page().keyboard.insertText(text);
}

/** The lines that a YamlEditor has rendered, which are all those of a short text. */
export const textOf = (editor: Locator) =>
  editor.evaluate((content) =>
    content.querySelector(".cm-placeholder") ? "" : [...content.children].map((line) => line.textContent).join("\n"),
  );

export const expectText = (editor: Locator, text: string) => expect.poll(() => textOf(editor)).toBe(text);

/** Nothing is cut off, and only logs and code scroll sideways. */
export async function expectToFit(page: Page, message: string) {
  const boxes = page.locator("html, main, dialog, .bar, .card, .node, .tile, .rows, th, td, .badge, .pod span");
  const overflowing = (all: Element[]) =>
    all.filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.className || one.textContent);
  expect.soft(await boxes.evaluateAll(overflowing), message).toEqual([]);
}

/** Saves a picture in .cache/console/screenshots, for a person to look at. */
export const screenshot = (page: Page, name: string) =>
  page.screenshot({ path: `../../.cache/console/screenshots/${name}.png`, animations: "disabled" });
