mod requests;
mod rows;
mod state;
