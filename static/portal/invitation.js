// Submits an invitation's code, which is in the link's fragment so that it is not sent with the page request. Without
// JavaScript, the user pastes the code into the form.
"use strict";

function takeCode() {
  const code = location.hash.slice(1);
  if (!code || document.getElementById(code)) return; // "Skip to content" has a fragment too
  history.replaceState(null, "", location.pathname); // otherwise Back would submit it again
  const form = document.getElementById("invitation");
  form.elements.code.value = code;
  form.submit();
}

addEventListener("hashchange", takeCode); // pasting a link over this page's URL does not reload the page
takeCode();
