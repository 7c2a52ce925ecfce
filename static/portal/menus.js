// Menus are `details` elements, so that they work without JavaScript. This adds the usual menu behaviour that they
// lack.
"use strict";

function shut(menu) {
  const focused = menu.contains(document.activeElement);
  menu.open = false;
  if (focused) menu.querySelector("summary").focus();
}

function shutOthers({ target }) {
  for (const menu of document.querySelectorAll(".menu[open]")) if (!menu.contains(target)) menu.open = false;
}

// iPads fire `click` only on interactive elements. Scrolling with a finger fires no `pointerup`.
document.addEventListener("pointerup", shutOthers);
// For the keyboard. Not `toggle`, which is queued: on a busy device, one menu's can arrive after the next has opened.
document.addEventListener("click", shutOthers);
// A menu that the keyboard has left would cover the focused element. Not `focusin`: Safari does not focus a pressed
// button but the card around it, which would close the menu before the click.
document.addEventListener("keyup", shutOthers);

document.addEventListener("keydown", ({ key }) => {
  if (key === "Escape") document.querySelectorAll(".menu[open]").forEach(shut);
});

document.addEventListener("keydown", (event) => {
  const menu = event.target.closest(".menu[open]");
  if (!menu || !["ArrowDown", "ArrowUp"].includes(event.key)) return;
  const items = [...menu.querySelectorAll("a, button")];
  if (event.key === "ArrowUp") items.reverse();
  (items[items.indexOf(event.target) + 1] ?? items[0]).focus();
  event.preventDefault();
});

// Open upwards if there is no room below, because scrolling would move an item under the second tap of a double tap.
// The class is set on the root element, since a refresh resets a card's classes and only one menu is open at a time.
document.addEventListener("toggle", ({ target: menu }) => {
  if (!menu.matches(".menu[open]")) return;
  const { top, bottom } = menu.querySelector("summary").getBoundingClientRect();
  const height = menu.querySelector(".menu__list").offsetHeight;
  document.documentElement.classList.toggle("menu-upwards", bottom + height > innerHeight && top > height);
}, { capture: true });

// Return from choosing a theme to the address as it is now. The trends change it without loading a page.
document.getElementById("theme-form")?.addEventListener("submit", ({ target }) => {
  target.elements.next.value = location.pathname + location.search;
});
