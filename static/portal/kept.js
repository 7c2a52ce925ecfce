// On/off settings that persist in web storage. A school's browser may block storage or lack it. The fallback is then
// `window.name`, which survives reloads and navigation between our pages.
"use strict";

function kept(storage, name) {
  return {
    get isOn() {
      try {
        return (new URLSearchParams(window.name).get(name) ?? window[storage].getItem(name)) === "true";
      } catch {
        return false;
      }
    },
    set isOn(on) {
      const fallback = new URLSearchParams(window.name);
      try {
        window[storage].setItem(name, String(on));
        if (!fallback.has(name)) return;
        fallback.delete(name); // storage was full, and has room again
      } catch {
        fallback.set(name, String(on));
      }
      window.name = String(fallback);
    },
  };
}
