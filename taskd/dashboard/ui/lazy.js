// Pages whose code is loaded on first use, which keeps the first load of the dashboard small.

import { changed } from "./api.js";
import { notify } from "./parts.js";

/** A proxy for the `page` exported by the module that `load` imports. `command` is the default CLI equivalent. */
export function lazyPage(name, command, load) {
  let loaded = null;
  let pending = null; // The arguments of `open`, until the module has loaded or the page is closed.

  function onLoad(module) {
    loaded = module.page;
    if (pending) loaded.open(...pending);
    pending = null;
    changed();
  }

  return {
    name,
    command: () => loaded?.command?.() ?? command,
    open(...args) {
      if (loaded) return loaded.open(...args);
      pending = args;
      load().then(onLoad, notify);
    },
    close() {
      pending = null;
      loaded?.close?.();
    },
    tick: () => loaded?.tick(),
    view: () => loaded?.view() ?? "",
  };
}
