// The search engine reads a leading hyphen as "exclude", and splits words at hyphens. So it would
// find nothing for --dry-run, and each page about peers for peer-silent. This changes the query on
// its way to the search worker, so that all parts of such a word are required.
// It also drops small words, which would match as prefixes: "by" would find by_author first.
const SMALL_WORDS = /(?<!\S)(a|an|after|by|do|for|from|how|i|in|is|my|of|on|the|to|with)(?=\s)/gi;
const postToWorker = Worker.prototype.postMessage;
Worker.prototype.postMessage = function (message, ...rest) {
  if (typeof message?.data === "string" && !message.data.includes('"')) {
    const quote = (word) => `"${word.replaceAll("-", " ").trim()}"`;
    const words = message.data.replace(SMALL_WORDS, "");
    message = { ...message, data: words.replace(/--\w[\w-]*|\w+-\w[\w-]*/g, quote) };
  }
  postToWorker.call(this, message, ...rest);
};
