//! The screen for a past time of which no node has a snapshot. The charts show the time around it.

use crate::view::context::{RenderContext, SizeClass};
use crate::view::widgets::trends::Trends;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::widgets::Widget;

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    if context.size == SizeClass::Full {
        Trends::for_requests(context).render(area, buf);
    }
}
