// The page with a new key's secret is the response to a form. Reloading it would submit that form again and create a second
// key, so its entry in the history becomes a plain visit to the next page.
"use strict";

history.replaceState(null, "", document.getElementById("saved-it").href);
