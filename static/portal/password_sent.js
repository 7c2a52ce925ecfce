// This page is the response to a form with a password. The browser keeps that form in the tab's history, even after signing
// out, so the next person could send it again and read it in the developer tools. The entry becomes a plain visit instead.
"use strict";

history.replaceState(null, "", location.href);
