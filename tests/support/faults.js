// Returns what is wrong with how a page looks: text that is hard to read, and what is too wide.

const brush = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });

/** Paints colours over each other, and returns how bright the result is, as WCAG has it. */
function luminance(colours) {
  brush.clearRect(0, 0, 1, 1);
  for (const colour of ["white", ...colours]) {
    brush.fillStyle = colour;
    brush.fillRect(0, 0, 1, 1);
  }
  const [red, green, blue] = [...brush.getImageData(0, 0, 1, 1).data].map((value) => {
    const part = value / 255;
    return part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4;
  });
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
}

function contrast(element, colour) {
  const behind = [];
  for (let each = element; each; each = each.parentElement) {
    behind.unshift(getComputedStyle(each).backgroundColor);
  }
  const [dark, light] = [luminance(behind), luminance([...behind, colour])].sort((a, b) => a - b);
  return (light + 0.05) / (dark + 0.05);
}

// Django's admin fades the colours of links, sometimes also while its style sheets load. Halfway
// through, a link's text can have nearly the colour of its background.
for (const animation of document.getAnimations()) animation.finish();

const faults = [];

function judge(element, colour, text) {
  const found = contrast(element, colour);
  if (found < 4.5) faults.push(`contrast ${found.toFixed(1)}: ${text.trim()}`);
}

const page = document.querySelector(".buquet");
const texts = document.createTreeWalker(page, NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
  const element = texts.currentNode.parentElement;
  const text = texts.currentNode.data;
  if (text.trim() && element.checkVisibility()) judge(element, getComputedStyle(element).color, text);
}
for (const field of page.querySelectorAll("[placeholder]")) {
  judge(field, getComputedStyle(field, "::placeholder").color, field.placeholder);
}

const width = document.documentElement.scrollWidth;
if (width > innerWidth) faults.push(`It is ${width} wide, and the screen ${innerWidth}.`);
for (const element of page.querySelectorAll("*")) {
  const isCut = element.scrollWidth > element.clientWidth + 1 && element.clientWidth > 1;
  const { overflowX, textOverflow } = getComputedStyle(element);
  if (isCut && overflowX === "hidden" && textOverflow !== "ellipsis") {
    faults.push(`cut off: ${element.textContent}`);
  }
}
return faults;
