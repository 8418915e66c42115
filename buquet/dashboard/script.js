"use strict";

// Keeps a page up to date in the hands of those who use it: what is marked or being pressed stays,
// and so does the focus. Nothing is asked for a page that nobody sees.

const nameOf = (element) =>
  element.getAttribute("href") || element.getAttribute("aria-label") || element.textContent;

function update(page, fresh) {
  const focused = document.activeElement;
  const [old, parts] = [[...page.children], [...fresh.children]];
  parts.forEach((part, number) => {
    if (!old[number]) page.append(part);
    else if (!old[number].isEqualNode(part)) old[number].replaceWith(part);
  });
  old.slice(parts.length).forEach((part) => part.remove());
  if (!focused.isConnected) {
    const same = [...page.querySelectorAll(focused.tagName)];
    same.find((each) => nameOf(each) === nameOf(focused))?.focus({ preventScroll: true });
  }
}

async function load() {
  const answer = await fetch(location.href);
  const found = new DOMParser().parseFromString(await answer.text(), "text/html");
  if (answer.redirected) location.reload(); // such as to a login
  document.title = found.title;
  return found.querySelector(".buquet");
}

async function refresh() {
  const page = document.querySelector(".buquet");
  if (!document.hidden) {
    const fresh = await load().catch(() => null);
    const isInUse = !getSelection().isCollapsed || page.querySelector(":active");
    if (fresh && !isInUse) update(page, fresh);
    if (!fresh) page.querySelector("[data-refresh]").textContent = "No connection. This is the last known state.";
  }
  waitToRefresh();
}

function waitToRefresh() {
  const note = document.querySelector(".buquet [data-refresh]");
  if (note) setTimeout(refresh, 1000 * note.dataset.refresh);
}

waitToRefresh();

// A form that was sent is not sent again by a second click. The page may stay open, if another tab
// shows the answer: so it can be sent again later.

let sentAt = -Infinity;
addEventListener("submit", (event) => {
  if (event.timeStamp - sentAt < 10_000) event.preventDefault();
  else sentAt = event.timeStamp;
});
// The browser's Back button may restore the page as it was left.
addEventListener("pageshow", () => (sentAt = -Infinity));

// Reloading the result of a change would send its form again.

const instead = document.querySelector(".buquet [data-on-reload]");
if (instead) {
  // Relative links would lead elsewhere from the new address.
  document.querySelectorAll(".buquet a").forEach((link) => link.setAttribute("href", link.href));
  history.replaceState(null, "", instead.href);
}

// On a phone, the filters would push the tasks off the screen.

if (matchMedia("(max-width: 45rem)").matches) {
  document.querySelector(".buquet details:not(:has(.error))")?.removeAttribute("open");
}

// A page of tasks can be selected as a whole.

const boxes = [...document.querySelectorAll(".buquet td [name=id]")];
if (boxes.length) {
  const all = document.createElement("input");
  Object.assign(all, { type: "checkbox", ariaLabel: "Select all on this page", autocomplete: "off" });
  all.addEventListener("change", () => boxes.forEach((each) => (each.checked = all.checked)));
  document.querySelector(".buquet th").replaceChildren(all);
}
