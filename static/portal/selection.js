// After Back, a browser restores a list's ticks by position. Rows may have come or gone since, so the chosen action would
// hit other rows. Django's template has no block for the attributes of this form.
"use strict";

document.getElementById("changelist-form")?.setAttribute("autocomplete", "off");
