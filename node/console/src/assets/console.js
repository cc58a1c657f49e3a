// Updates a page live. Without this script, pages still work but show the state at load time.
"use strict";

const main = document.querySelector("main");
const sign = document.querySelector("#live");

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
  // Forms are matched by their action, so that a form keeps its input when content appears or disappears above it.
  const after = [...fresh.childNodes];
  const wanted = new Set(after.map(formKey));
  let cursor = old.firstChild;
  const removeUntil = (end) => {
    while (cursor !== end) {
      const next = cursor.nextSibling;
      cursor.remove();
      cursor = next;
    }
  };
  for (const child of after) {
    const key = formKey(child);
    let match = key ? cursor : null;
    while (match && formKey(match) !== key) match = match.nextSibling;
    if (match) removeUntil(match);
    if (!cursor || (!match && formKey(cursor) && wanted.has(formKey(cursor)))) {
      old.insertBefore(child, cursor);
      continue;
    }
    const current = cursor;
    cursor = cursor.nextSibling;
    if (isSame(current, child)) morph(current, child);
    else current.replaceWith(child);
  }
  removeUntil(null);
}

function formKey(node) {
  return node.nodeName === "FORM" ? node.getAttribute("action") || "get" : "";
}

/** Inputs match only if their values do, so that a checked box is not carried over to a different event. */
function isSame(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.nodeType !== fresh.nodeType) return false;
  return old.nodeName !== "INPUT" || old.getAttribute("value") === fresh.getAttribute("value");
}

let source = null;

function showStatus(word) {
  sign.textContent = word;
  sign.dataset.live = word;
}

function follow() {
  if (source || document.hidden || !main.hasAttribute("data-live")) return;
  source = new EventSource(location.href);
  source.onopen = () => showStatus("live");
  source.onmessage = (event) => {
    const fresh = main.cloneNode(false);
    fresh.innerHTML = event.data;
    morph(main, fresh);
  };
  source.onerror = () => showStatus(source.readyState === EventSource.CLOSED ? "not live" : "waiting");
}

// Close the stream while the page is hidden, so that it puts no load on the node.
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) return follow();
  source?.close();
  source = null;
});
addEventListener("pagehide", () => source?.close());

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

follow();
