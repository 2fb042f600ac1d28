// The console's only script. Every page also works without it.
// biome-ignore lint/suspicious/noRedundantUseStrict: this file is not a module
"use strict";

// A form that is submitted again within this time was double-clicked.
const DOUBLE_CLICK_MS = 2000;
const SAVED_STATE = "holdfast_page";

// Reports the browser's time zone. The page names its zone only if it may be reloaded, and no zone was chosen.
function reportZone(pageZone) {
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const cookie = `holdfast_browser_zone=${zone}`;
  const isReported = () => document.cookie.split("; ").includes(cookie);
  if (pageZone && zone !== pageZone && !isReported()) {
    // biome-ignore lint/suspicious/noDocumentCookie: cookieStore exists only in secure contexts
    document.cookie = `${cookie}; Path=/; SameSite=Lax`;
    if (isReported()) {
      location.reload();
    }
  }
}

// A second submission would replace the answer to the first with an error.
function ignoreDoubleClicks() {
  let last = {};
  addEventListener("submit", event => {
    if (event.target === last.form && event.timeStamp - last.at < DOUBLE_CLICK_MS) {
      event.preventDefault();
    } else {
      last = { form: event.target, at: event.timeStamp };
    }
  });
}

// Carries the typed filter and the open lists over a reload.
function keepStateOverReloads() {
  const address = location.pathname + location.search;
  const filter = document.querySelector("input[type=search]");
  const lists = [...document.querySelectorAll("details")];
  const saved = JSON.parse(sessionStorage.getItem(SAVED_STATE));
  if (saved?.address === address) {
    for (const [index, list] of lists.entries()) {
      list.open ||= saved.open[index];
    }
    if (filter && saved.filter) {
      filter.value = saved.filter.text;
      if (saved.filter.hasFocus) {
        filter.focus({ preventScroll: true });
        filter.setSelectionRange(...saved.filter.selection);
      }
    }
  }
  addEventListener("pagehide", () => {
    const state = {
      address,
      open: lists.map(list => list.open),
      filter: filter && {
        text: filter.value,
        hasFocus: document.activeElement === filter,
        selection: [filter.selectionStart, filter.selectionEnd],
      },
    };
    sessionStorage.setItem(SAVED_STATE, JSON.stringify(state));
  });
}

reportZone(document.documentElement.dataset.zone);
ignoreDoubleClicks();
keepStateOverReloads();
