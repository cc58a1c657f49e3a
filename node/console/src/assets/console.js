// Updates a page live. Without this script, pages still work but show the state at load time.
"use strict";

const main = document.querySelector("main");
const sign = document.querySelector("#live");
const staleNote = document.querySelector("#stale");
const isLive = main.hasAttribute("data-live");
/** The node sends an event every two seconds. */
const STALE_AFTER_MS = 7000;
/** Long enough for a sign-out in another window to delete the cookie. */
const RECONNECT_MS = 1000;

/** Patches `old` to match `fresh`. Unchanged nodes are kept, which preserves focus, selection and typed input. */
function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    // Keep a <details> element open if the user opened it.
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  // Forms and rows are matched by key, so that they keep their state when content appears or disappears above them.
  const after = [...fresh.childNodes];
  const wanted = new Set(after.map(nodeKey));
  let cursor = old.firstChild;
  const removeUntil = (end) => {
    while (cursor !== end) {
      const next = cursor.nextSibling;
      cursor.remove();
      cursor = next;
    }
  };
  for (const child of after) {
    const key = nodeKey(child);
    let match = key ? cursor : null;
    while (match && nodeKey(match) !== key) match = match.nextSibling;
    if (match) removeUntil(match);
    if (!cursor || (!match && nodeKey(cursor) && wanted.has(nodeKey(cursor)))) {
      old.insertBefore(child, cursor);
      continue;
    }
    const current = cursor;
    cursor = cursor.nextSibling;
    // A page keeps its one-time token, so that the node recognizes a second submission.
    if (current.name === "once" && child.name === "once") continue;
    if (isSame(current, child)) morph(current, child);
    else current.replaceWith(child);
  }
  removeUntil(null);
}

function nodeKey(node) {
  return node.nodeName === "FORM" ? node.getAttribute("action") || "get" : (node.dataset?.key ?? "");
}

/** Inputs match only if their values do, so that a checked box is not carried over to a different event. */
function isSame(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.nodeType !== fresh.nodeType) return false;
  return old.nodeName !== "INPUT" || old.getAttribute("value") === fresh.getAttribute("value");
}

// The selected events belong to the history entry, so that they survive live updates and Back.
const checkboxes = () => [...main.querySelectorAll("input[type=checkbox][name=event]")];
const eventKey = (/** @type {HTMLInputElement} */ box) => `${box.form.getAttribute("action")} ${box.value}`;
/** @type {Set<string>} */
const selected = new Set(history.state?.selected ?? checkboxes().filter((box) => box.defaultChecked).map(eventKey));

function restoreSelection() {
  for (const box of checkboxes()) box.checked = selected.has(eventKey(box));
}

main.addEventListener("change", ({ target }) => {
  if (target.name !== "event") return;
  if (target.checked) selected.add(eventKey(target));
  else selected.delete(eventKey(target));
  history.replaceState({ selected: [...selected] }, "");
});

/** @type {EventSource | null} */
let source = null;
let updatedAt = Date.now();
let failedAt = 0;

/** @param {number} ms */
function formatAge(ms) {
  const seconds = Math.floor(ms / 1000);
  return seconds < 120 ? `${seconds} s` : `${Math.floor(seconds / 60)} min`;
}

/** Shows the age of the data. A frozen node keeps its connection open, so only its events prove that a page is live. */
function showAge() {
  const age = Date.now() - updatedAt;
  const isStale = isLive && age > STALE_AFTER_MS;
  const state = isLive && !isStale ? "live" : "old";
  const text = state === "live" ? "live" : `${formatAge(age)} old`;
  if (sign.textContent !== text) sign.textContent = text;
  sign.dataset.live = state;
  staleNote.hidden = !isStale;
  staleNote.lastElementChild.textContent = `The data below is ${formatAge(age)} old.`;
}

function markUpdated() {
  updatedAt = Date.now();
  showAge();
}

function disconnect() {
  source?.close();
  source = null;
}

function follow() {
  if (source || document.hidden || !isLive || Date.now() - failedAt < RECONNECT_MS) return;
  source = new EventSource(location.href);
  source.onmessage = (event) => {
    const fresh = main.cloneNode(false);
    fresh.innerHTML = event.data;
    morph(main, fresh);
    restoreSelection();
    markUpdated();
  };
  source.addEventListener("unchanged", markUpdated);
  source.addEventListener("reload", () => location.reload());
  source.onerror = () => {
    failedAt = Date.now();
    disconnect();
  };
}

setInterval(() => {
  follow();
  showAge();
}, 1000);

// Close the stream while the page is hidden, so that it puts no load on the node.
document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : follow()));
addEventListener("pagehide", disconnect);
// A page from the browser's cache has a token that may have been used.
addEventListener("pageshow", ({ persisted }) => persisted && isLive && location.reload());

// The second click of a double click would replace the action's result with a note that it has already run.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});

document.addEventListener("keydown", (event) => {
  const typing = event.target.closest("input, textarea, select");
  const search = document.querySelector("input[type=search]");
  if (event.key !== "/" || typing || !search || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  search.focus();
});

// The node does not read a form that is over its limit, so it could not return the input with the error.
const FORM_BYTES_MAX = 256 * 1024;
document.addEventListener("input", ({ target }) => {
  if (target.nodeName !== "TEXTAREA") return;
  const encoded = String(new URLSearchParams(new FormData(target.form))).replaceAll("%0A", "%0D%0A");
  target.setCustomValidity(encoded.length > FORM_BYTES_MAX ? "The form exceeds 256 KiB. Use the command line instead." : "");
});

restoreSelection();
showAge();
follow();
