#!/bin/sh
# Makes taskd/dashboard/ui/lib from the packages that package-lock.json names: `make web-libs`.
# lit-html is held at 3.3.0, because 3.3.1 to 3.3.3 leave a comment in the page for each row that `repeat` removes.
set -eu
cd "$(dirname "$0")"
lib=../../taskd/dashboard/ui/lib
npm ci --no-audit --no-fund --silent
bundle() { # bundle NAME EXPORTS
    echo "$2" | npx esbuild --bundle --minify --format=esm --legal-comments=none --log-level=warning --outfile="$lib/$1.js"
}
bundle lit 'export { html, render, svg } from "lit/html.js"; export { live } from "lit/directives/live.js";
    export { ref } from "lit/directives/ref.js"; export { repeat } from "lit/directives/repeat.js";'
bundle anser 'export { default } from "anser";'
licence() { # licence NAME PACKAGE
    node -p "p = require('./node_modules/$2/package.json'), '$1.js: ' + p.name + ' ' + p.version + ', ' + p.license"
    echo
    cat "node_modules/$2/LICENSE"
    echo
}
{
    licence lit lit-html # All the code is from lit-html. The package lit only exports it again.
    licence anser anser
} >"$lib/LICENSES"
# With these checksums, `make check` notices stale libraries without npm.
sha256sum libraries.sh package.json package-lock.json "$lib/LICENSES" "$lib/anser.js" "$lib/lit.js" >libraries.sha256
