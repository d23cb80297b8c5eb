// The browser of bench/ui.py: `node watch.js SOCKET ROUTE` opens a view and prints "ready", then for
// each "changed at UNIX_MS" that the view shows, the milliseconds until it was painted. When its
// input ends it prints the CPU time of the page's main thread in milliseconds.
import { DESKTOP, launch, serve } from "./browser.js";

const [socket, route] = process.argv.slice(2);
const [browser, { child, link }] = await Promise.all([launch(), serve(socket)]);
const page = await browser.newPage({ viewport: DESKTOP });
await page.goto(link.href);
await page.locator(".flow").first().waitFor({ state: "attached" });
await page.exposeFunction("say", console.log);
await page.evaluate((route) => {
  location.hash = route;
  let latest = Date.now();
  new MutationObserver(() => {
    const marked = document.querySelector("main .critical");
    const at = Number(/changed at (\d+)/.exec(marked?.title || marked?.textContent)?.[1]);
    if (!(at > latest)) return;
    latest = at;
    requestAnimationFrame(() => setTimeout(() => say(String(Date.now() - at))));
  }).observe(document.body, {
    subtree: true,
    childList: true,
    characterData: true,
    attributes: true,
  });
}, route);
await page.waitForTimeout(3000);
const session = await page.context().newCDPSession(page);
await session.send("Performance.enable", { timeDomain: "threadTicks" });
console.log("ready");
await process.stdin.toArray();
const { metrics } = await session.send("Performance.getMetrics");
console.log(String(metrics.find(({ name }) => name === "TaskDuration").value * 1000));
if (process.env.SCREENSHOTS)
  await page.screenshot({ path: `${process.env.SCREENSHOTS}/large-${route.split("/")[1]}.png` });
await browser.close();
child.kill();
