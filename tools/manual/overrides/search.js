// The settings of Pagefind's search box (https://pagefind.app/docs/ui/).
{
  // Pagefind requires every word of a query, and has no stop words of its own.
  const STOP_WORDS = new Set(
    `a able about across actually all also am an and another any anything are aren't as at automatically be because
    been being best between but by can can't cannot could did didn't do does doesn't doing don't each easy else ever
    every exactly for from get gets getting give go goes going good got had happen happens has have having here how
    i i'm i've if in into is isn't it it's its just keep keeps know let like make many me mean means might much
    multiple must my need needs no not of on onto or other our out please possible really see several should so some
    somebody someone something still such sure take tell than that the their them then there these they thing things
    this those to too two up us use used using very want was way we were what what's when where whether which while
    who why will with without won't work works would you your`.split(/\s+/),
  );
  const isKeyword = (word) => !STOP_WORDS.has(word.toLowerCase().replace("’", "'").replace(/[?!.,]+$/, ""));

  const site = new URL(".", document.currentScript.src);
  const common = {
    baseUrl: site.pathname,
    ranking: { pageLength: 0.5, metaWeights: { title: 5, page: 2 } },
  };
  new PagefindUI({
    ...common,
    element: "#manual-search",
    bundlePath: `${site.pathname}pagefind/guides/`,
    mergeIndex: [
      { ...common, bundlePath: `${site.pathname}pagefind/reference/`, indexWeight: 0.7 },
      { ...common, bundlePath: `${site.pathname}pagefind/internals/`, indexWeight: 0.35 },
    ],
    processTerm: (query) => query.split(/\s+/).filter(isKeyword).join(" ") || query,
    // A section's file is named after its anchor, which Pagefind percent-encodes.
    processResult(result) {
      for (const each of [result, ...result.sub_results]) each.url = each.url.replace("%23", "#");
    },
    showSubResults: true,
    focusOnSlash: true,
    showImages: false,
    resetStyles: false,
  });
}
