// A page's print button. Without JavaScript, the browser's own print command works just as well.
document.addEventListener("click", (event) => {
  if (event.target.closest("[data-print]")) window.print();
});
