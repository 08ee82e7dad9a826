// Reads the manual's sections as JSON from standard input, and prints their MiniSearch index.
import { json } from "node:stream/consumers";

import MiniSearch from "./site/search/minisearch/index.js";
import { settings } from "./site/search/settings.js";

const index = new MiniSearch(settings);
index.addAll(await json(process.stdin));
process.stdout.write(JSON.stringify(index));
