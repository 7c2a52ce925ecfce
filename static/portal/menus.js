// A menu is a `details`, so that it works without scripts. This adds what one expects of a menu and `details` lacks.
"use strict";

function shut(menu) {
  const focused = menu.contains(document.activeElement);
  menu.open = false;
  if (focused) menu.querySelector("summary").focus();
}

function shutBeside(target) {
  for (const menu of document.querySelectorAll(".menu[open]")) if (!menu.contains(target)) menu.open = false;
}

// Not `click`, which iPads send only from what can be pressed. A finger that scrolls ends with no `pointerup`.
document.addEventListener("pointerup", ({ target }) => shutBeside(target));

document.addEventListener("keydown", ({ key }) => {
  if (key === "Escape") document.querySelectorAll(".menu[open]").forEach(shut);
});

// Without room below it opens upwards: to scroll would bring a choice under a finger that taps twice.
// That is noted at the root, for a card is drawn anew with the server's classes, and one menu is open at a time.
document.addEventListener("toggle", ({ target: menu }) => {
  if (!menu.matches(".menu[open]")) return;
  shutBeside(menu);
  const { top, bottom } = menu.querySelector("summary").getBoundingClientRect();
  const height = menu.querySelector(".menu__list").offsetHeight;
  document.documentElement.classList.toggle("menu-upwards", bottom + height > innerHeight && top > height);
}, { capture: true });
