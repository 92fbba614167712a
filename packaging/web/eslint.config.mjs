// `make check` runs ESLint in the root of the repository, so the patterns are relative to the root.
import { join } from "node:path";

import js from "@eslint/js";
import { defineConfig, globalIgnores, includeIgnoreFile } from "eslint/config";
import globals from "globals";

const BROWSER = ["taskd/dashboard/ui/**", "docs/**"];

// These files are not linted. Do not add to the list.
const EXEMPT = [
  "docs/search_scorer.js",
  "examples/microservices/node/payments.mjs",
  "taskd/dashboard/ui/api.js",
  "taskd/dashboard/ui/app.js",
  "taskd/dashboard/ui/files.js",
  "taskd/dashboard/ui/lazy.js",
  "taskd/dashboard/ui/lib/anser.js",
  "taskd/dashboard/ui/lib/lit.js",
  "taskd/dashboard/ui/nodes.js",
  "taskd/dashboard/ui/output.js",
  "taskd/dashboard/ui/overview.js",
  "taskd/dashboard/ui/parts.js",
  "taskd/dashboard/ui/problems.js",
  "taskd/dashboard/ui/queues.js",
  "taskd/dashboard/ui/schedules.js",
  "taskd/dashboard/ui/services/diagnosis.js",
  "taskd/dashboard/ui/services/page.js",
  "taskd/dashboard/ui/services/statistics.js",
  "taskd/dashboard/ui/sweep/causes.js",
  "taskd/dashboard/ui/sweep/cells.js",
  "taskd/dashboard/ui/sweep/charts.js",
  "taskd/dashboard/ui/sweep/csv.js",
  "taskd/dashboard/ui/sweep/curves.js",
  "taskd/dashboard/ui/sweep/frame.js",
  "taskd/dashboard/ui/sweep/labels.js",
  "taskd/dashboard/ui/sweep/plot.js",
  "taskd/dashboard/ui/sweep/results.js",
  "taskd/dashboard/ui/sweep/rows.js",
  "taskd/dashboard/ui/sweep/scales.js",
  "taskd/dashboard/ui/sweep/selection.js",
  "taskd/dashboard/ui/sweep/single.js",
  "taskd/dashboard/ui/sweep/table.js",
  "taskd/dashboard/ui/sweep/view.js",
  "taskd/dashboard/ui/sweeps.js",
  "taskd/dashboard/ui/task.js",
  "taskd/dashboard/ui/tasks.js",
  "taskd/dashboard/ui/usage.js",
];

export default defineConfig(
  includeIgnoreFile(join(import.meta.dirname, "../../.gitignore")),
  globalIgnores(EXEMPT),
  js.configs.recommended,
  { files: BROWSER, languageOptions: { globals: globals.browser } },
  { ignores: BROWSER, languageOptions: { globals: globals.nodeBuiltin } },
  // Only these can be CommonJS modules, which also have `require` and `__dirname`.
  { files: ["**/*.js", "**/*.cjs"], ignores: BROWSER, languageOptions: { globals: globals.node } },
);
