// Switches that are remembered. A school's browser may forbid storage, or have none: then the page's entry in the
// history keeps them, which outlasts a reload.
"use strict";

function kept(storage, name) {
  return {
    get isOn() {
      try {
        return history.state?.[name] ?? window[storage].getItem(name) === "true";
      } catch {
        return false;
      }
    },
    set isOn(on) {
      try {
        window[storage].setItem(name, String(on));
      } catch {
        history.replaceState({ ...history.state, [name]: on }, "");
      }
    },
  };
}
