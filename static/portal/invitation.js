// An invitation's code stands in the link's fragment, which is sent to no server. Without script it is pasted.
"use strict";

function takeCode() {
  const code = location.hash.slice(1);
  if (!code || document.getElementById(code)) return; // "Skip to content" has a fragment too
  history.replaceState(null, "", location.pathname); // or Back would send it again
  const form = document.getElementById("invitation");
  form.elements.code.value = code;
  form.submit();
}

addEventListener("hashchange", takeCode); // a link pasted over this page's address loads nothing
takeCode();
