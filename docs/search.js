// Let readers search with a whole question. The site's search finds only sections that contain every word, and has no
// setting for that, so "CORS error" would find nothing. This script finds the section that matches the question best,
// and passes on only the words that this section has.
(() => {
  // The types of the messages to Zensical's search worker. Any other message passes unchanged.
  const INDEX = 0;
  const QUERY = 2;
  const FILLERS = new Set(
    "a an and are at be by can do does for from how i in is it my of on or that the there to what when with".split(" "),
  );
  // Readers' words, with the manual's word for the same thing.
  const SYNONYMS = new Map([
    ["multiple", "several"],
    ["multi", "several"],
    ["single", "one"],
    ["machine", "host"],
    ["worker", "node"],
    ["folder", "director"],
    ["kill", "cancel"],
    ["delete", "remove"],
    ["deploy", "serve"],
    ["backend", "engine"],
    ["vram", "memory"],
  ]);
  const TITLE_WEIGHT = 2;
  const USUAL_SECTION_WORDS = 150;

  let sections = [];

  const wordsOf = (text) => text.toLowerCase().match(/[\p{L}\d]+(\.\d+)*/gu) ?? [];
  const withoutTags = (html) => html.replace(/<[^>]*>/g, " ");
  const countIn = (words, prefix) => words.filter((word) => word.startsWith(prefix)).length;

  // The search matches prefixes, so "load" also finds "loaded" and "loading".
  function formsOf(word) {
    const stem = word.replace(/^(.{3,}?)(ies|ing|ed|ly|s)$/, "$1");
    const isWord = sections.some(({ text }) => text.includes(stem));
    if (stem.length === 3 && !isWord) return [word]; // "CORS" is no plural
    return SYNONYMS.has(stem) ? [stem, SYNONYMS.get(stem)] : [stem];
  }

  // As in BM25, a rare word counts for more, and a word in a long section for less.
  function matchesOf(word) {
    const forms = formsOf(word);
    const found = sections.map(({ title, text }) => forms.find((form) => countIn(title, form) || countIn(text, form)));
    const rarity = Math.log(1 + sections.length / found.filter(Boolean).length);
    return sections.map(({ title, text }, index) => {
      const form = found[index];
      if (!form) return { form, score: 0 };
      const count = TITLE_WEIGHT * countIn(title, form) + countIn(text, form);
      return { form, score: (rarity * count) / (count + 0.5 + (0.5 * text.length) / USUAL_SECTION_WORDS) };
    });
  }

  function relaxed(question) {
    if (!question.trim().includes(" ")) return question;
    const words = wordsOf(question).filter((word) => !FILLERS.has(word));
    const matches = words.map(matchesOf);
    const scores = sections.map((_, index) => matches.reduce((sum, ofWord) => sum + ofWord[index].score, 0));
    const best = scores.indexOf(Math.max(...scores));
    return matches.flatMap((ofWord) => ofWord[best]?.form ?? []).join(" ") || question;
  }

  const post = Worker.prototype.postMessage;
  Worker.prototype.postMessage = function (message, ...rest) {
    if (message?.type === INDEX && message.data?.items) {
      // The generated references have nearly every word somewhere in a table. The search still finds them.
      const prose = message.data.items.filter(({ location }) => !location.includes("-reference/"));
      sections = prose.map(({ title, text }) => ({
        title: wordsOf(withoutTags(title)),
        text: wordsOf(withoutTags(text)),
      }));
    } else if (message?.type === QUERY && message.data?.input) {
      message = { ...message, data: { ...message.data, input: relaxed(message.data.input) } };
    }
    post.call(this, message, ...rest);
  };
})();
