// A page's print button. Without JavaScript, the browser's own print command works just as well.
document.addEventListener("click", (event) => {
  if (event.target.closest("[data-print]")) window.print();
});

// Folded tables are printed too. The style sheet does that only in browsers that know ::details-content.
addEventListener("beforeprint", () => {
  for (const details of document.querySelectorAll("details.more:not([open])")) {
    details.open = true;
    addEventListener("afterprint", () => { details.open = false; }, { once: true });
  }
});
