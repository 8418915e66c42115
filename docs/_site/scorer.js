// Sphinx ranks a page by its best single word, so a common word such as "task" drowns out the rest
// of a query. This scorer prefers results whose title has the whole query, and guides to internals.
var Scorer = {
  score: ([page, title, _anchor, _description, score]) => {
    const query = new URLSearchParams(location.search).get("q").trim().toLowerCase();
    const isReference = page.includes("/reference/");
    const isBackground = page.includes("/internals/") || !page.startsWith("docs/");
    const hasQuery = !isReference && title.toLowerCase().includes(query);
    return score + (hasQuery ? 10 : 0) - (isBackground ? 10 : 0);
  },

  // Sphinx's default weights, which a custom scorer has to repeat.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
