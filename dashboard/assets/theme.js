// Applies the chosen theme. Unlike a module, this script runs before the page is painted.
document.documentElement.dataset.theme = localStorage.theme ?? "";
