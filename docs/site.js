// The search engine reads a leading hyphen as "exclude", and splits words at hyphens. So it would
// find nothing for --dry-run, and each page about peers for peer-silent. This changes the query on
// its way to the search worker, so that all parts of such a word are required.
const postToWorker = Worker.prototype.postMessage;
Worker.prototype.postMessage = function (message, ...rest) {
  if (typeof message?.data === "string" && !message.data.includes('"')) {
    const quote = (word) => `"${word.replaceAll("-", " ").trim()}"`;
    message = { ...message, data: message.data.replace(/--\w[\w-]*|\w+-\w[\w-]*/g, quote) };
  }
  postToWorker.call(this, message, ...rest);
};
