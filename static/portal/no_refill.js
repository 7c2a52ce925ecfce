// After Back, Chromium loads an admin page anew and refills its form with the old entries. Rows may have come or gone since,
// so a tick would move to another row. A field would also undo what somebody else has saved, because the hidden fields that
// detect this are new. Django's templates have no block for the attributes of these forms.
"use strict";

for (const form of document.querySelectorAll("#content-main form")) form.autocomplete = "off";
