// Bundles src/ into ../static/. With --check, only verifies that those files are up to date.
import { readFileSync } from "node:fs";
import { build } from "esbuild";

const isCheck = process.argv.includes("--check");
const licenses = [
  "preact",
  "@preact/signals",
  "@preact/signals-core",
  "@dagrejs/dagre",
  "@dagrejs/graphlib",
].map((name) => `${name}\n${readFileSync(`node_modules/${name}/LICENSE`, "utf8")}`);
const { outputFiles = [] } = await build({
  entryPoints: ["src/app.tsx", "src/app.css", "src/index.html", "src/icon.svg"],
  loader: { ".html": "copy", ".svg": "copy" },
  outdir: "../static",
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox120", "safari17.5"],
  footer: { js: `/* Built by "make ui". Contains:\n\n${licenses.join("\n")}*/` },
  write: !isCheck,
});
for (const { path, text } of outputFiles) {
  if (readFileSync(path, "utf8") !== text) {
    console.error(`${path} does not match its source: run "make ui"`);
    process.exitCode = 1;
  }
}
