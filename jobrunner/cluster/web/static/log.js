// <log-text>: a searchable log viewer. It follows the end of the log unless the user has scrolled up.
// `text` may be only the log's end. `loadWhole()` returns all of it.

import { html, nothing, render } from "./lit-html/lit-html.js";

const ERROR = /error|exception|traceback|fatal|critical|panic|killed/i;

class LogText extends HTMLElement {
  #text = "";
  #matchOffset = -1; // Offset of the last match.
  #note = "";

  // The first text arrives before the element is in the page, where it has no height to scroll yet.
  connectedCallback() {
    this.#scrollToEnd();
  }

  set text(text) {
    if (text === this.#text) return;
    const pre = this.querySelector("pre");
    const atEnd = !pre || pre.scrollTop + pre.clientHeight >= pre.scrollHeight - 20;
    this.#text = text;
    this.#draw();
    if (atEnd) this.#scrollToEnd();
  }

  #scrollToEnd() {
    const pre = this.querySelector("pre");
    if (pre) pre.scrollTop = pre.scrollHeight;
  }

  #draw() {
    render(html`
      <div class="tools">
        <input type="search" placeholder="Search the log" aria-label="Search the log" @keydown=${(event) => {
          if (event.key === "Enter") { event.preventDefault(); this.#next(new RegExp(escape(event.target.value), "gi")); }
        }}>
        <button type="button" class="quiet" @click=${() => this.#next(new RegExp(`^.*(?:${ERROR.source}).*$`, "gim"))}>Next error</button>
        <button type="button" class="quiet" @click=${() => this.#save()}>Save</button>
        <span role="status">${this.#note || nothing}</span>
      </div>
      <pre tabindex="0" aria-label="Log">${this.#text}</pre>`, this);
  }

  async #next(pattern) {
    this.text = await this.loadWhole();
    const matches = [...this.#text.matchAll(pattern)].filter((match) => match[0]);
    const match = matches.find((match) => match.index > this.#matchOffset) ?? matches[0];
    this.#note = match ? `${matches.indexOf(match) + 1} of ${matches.length}` : "not found";
    this.#matchOffset = match ? match.index : -1;
    this.#draw();
    if (match) this.#show(match.index, match.index + match[0].length);
  }

  #show(from, to) {
    const pre = this.querySelector("pre");
    const node = [...pre.childNodes].find((child) => child.nodeType === Node.TEXT_NODE && child.length);
    const range = new Range();
    range.setStart(node, from);
    range.setEnd(node, to);
    if (globalThis.Highlight) CSS.highlights.set("found", new Highlight(range));
    pre.scrollTop += range.getBoundingClientRect().top - pre.getBoundingClientRect().top - pre.clientHeight / 3;
  }

  async #save() {
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([await this.loadWhole()], { type: "text/plain" }));
    link.download = "log.txt";
    link.click();
    URL.revokeObjectURL(link.href);
  }
}

const escape = (text) => text.replace(/[.*+?^${}()|[\]\\]/g, "\\$&");

customElements.define("log-text", LogText);
