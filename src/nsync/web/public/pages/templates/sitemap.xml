<?xml version="1.0" encoding="UTF-8"?>
{% set list, item = ("sitemapindex", "sitemap") if is_index else ("urlset", "url") %}
<{{ list }} xmlns="http://www.sitemaps.org/schemas/sitemap/0.9">
{% for link in links %}
<{{ item }}><loc>{{ server }}/nsync/public/{{ link }}</loc></{{ item }}>
{% endfor %}
</{{ list }}>
