// The settings of MiniSearch (https://lucaong.github.io/minisearch/), for both the build and the browser.
import { stemmer } from "./stemmer/index.js";

const WORDS = /[\p{L}\p{N}]+(?:'\p{L}+)?/gu;
// A name such as `expose-to` or `wait_synced` counts both as a whole and by its words.
const COMPOUNDS = /\b[a-z0-9]+(?:[-_][a-z0-9]+)+/g;

const STOP_WORDS = new Set(
  `a able about actually already also am an and any anything are as at be because been being but by can could did do
  does doing each else even ever exactly for from get gets getting go goes going good got had has have having he her
  here him his how i i'd i'm i've if in into is it it's its just know let like may me might must my need needs now of
  on one onto or other our please possible really say says she should so some something still such sure than that the
  their them then there these they thing things this those to too us use used using very want was way we we're were
  what what's when whether which while will with would you your`.split(/\s+/),
);

// The index treats the words of a line as one word.
const SYNONYMS = `
  host node server machine box computer vps
  mesh cluster
  kubernetes k8s kube
  application app webapp website frontend
  database db postgres postgresql mysql mariadb mongodb sql
  configuration config conf
  datacenter datacentre
  dashboard ui gui
  map dictionary dict
  macos mac macbook osx
  remove delete
  upgrade update
  show list display see view
  multiple several three
  talk communicate
  slow slower slowly sluggish
  fast faster
  hang hung freeze frozen stall stuck
  dead die died dies crash
  lose lost
  fail failure cannot can't cant unable won't wont doesn't doesnt isn't aren't couldn't
  block deny forbid prevent
  allow permit
  admin administrator
  company corporate
  broken broke break
  synchronise synchronize sync
  visualise visualize
  licence license`;

const canonicalStems = new Map(
  SYNONYMS.trim()
    .split("\n")
    .map((line) => line.trim().split(" ").map(stemmer))
    .flatMap((stems) => stems.map((stem) => [stem, stems[0]])),
);

export const settings = {
  fields: ["title", "page", "text", "questions"],
  storeFields: ["title", "page", "excerpt", "weight"],
  tokenize(text) {
    const lower = text.toLowerCase().replaceAll("’", "'");
    return [...(lower.match(COMPOUNDS) ?? []), ...(lower.match(WORDS) ?? [])];
  },
  processTerm(word) {
    if (STOP_WORDS.has(word)) return null;
    const stem = stemmer(word.replace(/'s$/, ""));
    return canonicalStems.get(stem) ?? stem;
  },
  searchOptions: {
    boost: { title: 2, page: 0.5, questions: 5 },
    boostDocument: (id, term, section) => section.weight,
    // A low `b` keeps a section with many questions from ranking below one with few.
    bm25: { k: 1.2, b: 0.3, d: 0.5 },
    // The reader may still be typing the last word, and may misspell a long one.
    prefix: (term, position, terms) => position === terms.length - 1 && term.length > 2,
    fuzzy: (term) => term.length > 6 && 1,
    weights: { prefix: 0.1, fuzzy: 0.1 },
  },
};
