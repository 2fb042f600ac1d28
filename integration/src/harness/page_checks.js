// Evaluates to a promise of the page's defects, as lines of text. axe-core must have been loaded.
(async () => {
  // The width up to which the console uses its narrow layout.
  const NARROW_MAX = 860;
  // A longer word, such as a path or an ID, may have to be broken.
  const WORD = /(?<!\S)\p{L}{2,16}(?!\S)/gu;
  const isNarrow = innerWidth <= NARROW_MAX;
  const defects = [];
  if (document.documentElement.scrollWidth > innerWidth) {
    defects.push("the page is wider than the window");
  }
  for (const box of document.querySelectorAll(".scroll")) {
    if (isNarrow && box.scrollWidth > box.clientWidth) {
      defects.push(`a table is clipped: ${box.querySelector("thead").textContent}`);
    }
  }
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (isNarrow && texts.nextNode()) {
    for (const word of texts.currentNode.data.matchAll(WORD)) {
      const range = new Range();
      range.setStart(texts.currentNode, word.index);
      range.setEnd(texts.currentNode, word.index + word[0].length);
      const lines = new Set([...range.getClientRects()].filter(box => box.width).map(box => box.top));
      if (lines.size > 1) {
        defects.push(`a word is broken: ${word[0]}`);
      }
    }
  }
  const { violations } = await axe.run({ resultTypes: ["violations"], preload: false });
  for (const { id, impact, nodes } of violations) {
    if (impact === "serious" || impact === "critical") {
      defects.push(`${impact}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
    }
  }
  return defects;
})()
