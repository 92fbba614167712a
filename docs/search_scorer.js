// How the search ranks its hits. Guides come first, and the pages for contributors come last.
var Scorer = {
  score: ([page, , , , score]) => {
    if (/^(how-to|tutorials)\//.test(page)) return score + 6;
    if (/^(decisions\/|architecture|modules|protocol)/.test(page)) return score - 30;
    return score;
  },
  // Sphinx needs the other weights too.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
