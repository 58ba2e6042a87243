// Bundles src/ into dist/, with the license notices of the bundled packages. `--watch` rebuilds after every change.

import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { argv } from "node:process";
import { build, context } from "esbuild";

/** Compatible with Apache-2.0, if the notice is included. */
const LICENSES = ["Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT"];

const options = {
  entryPoints: { console: "src/main.tsx", index: "src/index.html", icon: "src/icon.svg" },
  loader: { ".html": "copy", ".svg": "copy" },
  outdir: "dist",
  bundle: true,
  target: ["chrome111", "firefox115", "safari16.4"],
};

function notice(directory) {
  const { name, version, license } = JSON.parse(readFileSync(`${directory}/package.json`, "utf8"));
  const file = readdirSync(directory).find((entry) => /^licen[cs]e/i.test(entry));
  if (!file || !LICENSES.includes(license))
    throw new Error(`${name} has no license file, or ${license} is not allowed`);
  return `${name} ${version} (${license})\n\n${readFileSync(`${directory}/${file}`, "utf8").trim()}\n`;
}

const { metafile } = await build({ ...options, minify: true, metafile: true });
const directories = Object.keys(metafile.inputs).flatMap(
  (path) => /^.*node_modules\/(?:@[^/]+\/)?[^/]+/.exec(path) ?? [],
);
const notices = [...new Set(directories)].sort().map(notice);
writeFileSync(
  "dist/licenses.txt",
  ["The skein console includes these packages.\n", ...notices].join(`\n${"-".repeat(80)}\n\n`),
);

if (argv.includes("--watch")) await (await context({ ...options, sourcemap: "inline", logLevel: "info" })).watch();
